package machines_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/clientfile"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/credential"
)

// A farBooter serves the network far, while b1 serves lab.
type farBooter struct {
	*client.Client
	enroll *client.Client
	keys   api.BooterKeys
}

func addFarBooter(p *Server) farBooter {
	p.AddBootImage()
	policy := MustCall(p, p.Admin.BootPolicy)
	policy.Networks = append(policy.Networks, api.AdminNetwork{Name: "far", Prefix: "10.78.0.0/24", Start: "10.78.0.100", End: "10.78.0.199", Interface: "br0"})
	p.OK(ErrorOf(p.Admin.SetBootPolicy(p.Context(), policy)))
	keys := p.JoinBooter("far", "far")
	return farBooter{p.Anonymous.WithToken(keys.Booter), p.Anonymous.WithToken(keys.Enroll), keys}
}

// announce brings a machine to the state awaiting_setup.
func (b farBooter) announce(m *BareMachine) {
	p := m.Server
	m.Addr = Must[[]api.BootRecord](p)(b.ReportSightings(p.Context(), "", []api.Sighting{{MAC: m.MAC, Interface: "br0"}}))[0].Address
	a := m.Announcement()
	a.Booter = ""
	p.OK(ErrorOf(b.enroll.Announce(p.Context(), a)))
	p.OK(b.enroll.Survey(p.Context(), m.UUID, api.Survey{Session: m.Session, Disks: m.Disks}))
}

func TestBooterJoinsWithNameAndNetworks(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, far := p.Context(), addFarBooter(p)
		join := func(name string, networks ...string) error {
			return ErrorOf(clientfile.JoinBooter(ctx, p.Admin, p.Anonymous, name, networks...))
		}
		p.WantProblem(join("new"), api.CodeInvalid)
		p.WantProblem(join("new", "missing"), api.CodeNotFound)
		if problem := p.WantProblem(join("far", "far"), api.CodeConflict); !strings.Contains(problem.Detail, "muster boot booter rm far") {
			p.Error(problem)
		}
		for _, scope := range []api.Scope{api.ScopeBooter, api.ScopeURenroll} {
			p.WantProblem(ErrorOf(p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: scope})), api.CodeInvalid)
		}
		p.WantProblem(far.ReportBooter(ctx, api.BooterStatus{Booter: "b1"}), api.CodeForbidden)
		p.OK(far.ReportBooter(ctx, api.BooterStatus{Networks: []string{"lab"}}))
		if all := MustCall(p, p.Admin.Booters); len(all) != 2 || all[0].LastSeen != nil || !slices.Equal(all[1].Networks, []string{"far"}) {
			p.Errorf("booters: %+v", all)
		}
		huge := slices.Repeat([]string{strings.Repeat("<", 1000)}, api.MaxBooterErrors) // JSON stores each in six bytes
		p.WantProblem(far.ReportBooter(ctx, api.BooterStatus{Errors: huge}), api.CodeInvalid)

		m := p.NewBareMachine(1)
		far.announce(m)
		if plan := Must[api.SetupPlan](p)(p.Admin.PlanSetup(ctx, m.UUID, api.SetupRequest{})); plan.Booter != "far" {
			p.Errorf("the plan names booter %q", plan.Booter)
		}
	})
}

func TestBooterAffectsOnlyItsNetworks(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, far := p.Context(), addFarBooter(p)
		status := api.BooterStatus{Address: "10.77.0.100"}
		for i := range 100 {
			status.OtherAddresses = append(status.OtherAddresses, fmt.Sprint("10.78.0.", 100+i))
		}
		p.OK(far.ReportBooter(ctx, status))
		victim, own := p.NewBareMachine(1), p.NewBareMachine(2)
		attempt := victim.StartSetup().Attempt
		if far.announce(own); victim.Addr != "10.77.0.100" || own.Addr != "10.78.0.104" {
			p.Errorf("the machines got %s and %s", victim.Addr, own.Addr)
		}

		announce := func(uuid, mac, source string) error {
			a := own.Announcement()
			a.Booter, a.ServerUUID, a.MAC, a.Source = "", uuid, mac, source
			return ErrorOf(far.enroll.Announce(ctx, a))
		}
		for name, err := range map[string]error{
			"its UUID":       announce(victim.UUID, own.MAC, own.Addr),
			"its NIC":        announce(own.UUID, victim.MAC, own.Addr),
			"its address":    announce(own.UUID, own.MAC, victim.Addr),
			"survey":         far.enroll.Survey(ctx, victim.UUID, api.Survey{Session: victim.Session}),
			"burn-in":        far.enroll.ReportTask(ctx, victim.UUID, api.BusTaskReport{Session: victim.Session}),
			"session change": far.enroll.SessionChanged(ctx, victim.UUID, api.SessionChange{Lost: victim.Session}),
			"bundle":         ErrorOf(far.TakeBundle(ctx, victim.UUID, api.TakeRequest{Attempt: attempt, Session: victim.Session})),
			"permit":         far.PermitSetup(ctx, victim.UUID, api.SetupPermitRequest{Permit: api.PermitWrite, MAC: victim.MAC}),
			"progress":       far.SetupProgress(ctx, victim.UUID, api.SetupProgress{Attempt: attempt, Session: victim.Session}),
			"success":        far.SetupComplete(ctx, victim.UUID, api.SetupOutcome{Attempt: attempt}),
			"failure":        far.SetupFailed(ctx, victim.UUID, api.SetupOutcome{Attempt: attempt}),
			"root password":  ErrorOf(far.TakeRootPassword(ctx, victim.MAC, api.BootSecretRequest{})),
			"erasure key":    ErrorOf(far.RegisterErasureKey(ctx, victim.MAC, api.ErasureKeyRequest{})),
		} {
			if !api.IsCode(err, api.CodeForbidden) {
				p.Errorf("%s: %v", name, err)
			}
		}
		forged := []api.Sighting{{MAC: victim.MAC, Arch: 11}, {MAC: "52:54:00:00:01:01", Giaddr: "10.77.0.1"}}
		if records := Must[[]api.BootRecord](p)(far.ReportSightings(ctx, "", forged)); len(records) > 0 {
			p.Errorf("forged sightings led to %+v", records)
		}
		p.OK(far.ReportTraces(ctx, "", []api.BootTrace{{MAC: victim.MAC, At: p.Clock()}}))
		if traces := Must[[]api.BootTrace](p)(p.Control.Netboot.Traces(ctx, victim.MAC)); len(traces) > 0 {
			p.Errorf("forged traces: %+v", traces)
		}

		knowsVictim := func(f api.BooterFeed) bool {
			return slices.ContainsFunc(f.Records, func(r api.BootRecord) bool { return r.Address == victim.Addr })
		}
		feed := Must[api.BooterFeed](p)(far.Feed(ctx, "", 0, 0))
		if knowsVictim(feed) || len(feed.Installs) > 0 || len(feed.Policy.Networks) != 1 {
			p.Errorf("the feed has the other network: %+v", feed)
		}
		p.OK(p.Admin.SetBooterNetworks(ctx, "b1", api.BooterNetworks{Networks: []string{"far", "lab"}}))
		if got := Must[api.BooterFeed](p)(far.Feed(ctx, "", 0, 0)).Installs; len(got) > 0 {
			p.Errorf("the feed has the setups %+v of a booter that also serves another network, want none", got)
		}
		p.OK(p.Admin.SetBooterNetworks(ctx, "far", api.BooterNetworks{Networks: []string{"far", "lab"}}))
		if feed = Must[api.BooterFeed](p)(far.Feed(ctx, "", feed.Seq, 0)); !knowsVictim(feed) || len(feed.Policy.Networks) != 2 {
			p.Errorf("the feed lacks the new network: %+v", feed)
		}
	})
}

func TestRevokingKeyWithdrawsBootersReports(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, far := p.Context(), addFarBooter(p)
		kept, withdrawn := p.NewBareMachine(1), p.NewBareMachine(2)
		kept.ReadyForApproval()
		far.announce(withdrawn)
		p.OK(far.ReportBooter(ctx, api.BooterStatus{Address: "10.78.0.1"}))
		p.OK(far.ReportTraces(ctx, "", []api.BootTrace{{MAC: withdrawn.MAC, At: p.Clock()}}))

		p.OK(p.Admin.RevokeKey(ctx, credential.KeyID(far.keys.Enroll)))
		p.WantProblem(far.ReportBooter(ctx, api.BooterStatus{}), api.CodeUnauthenticated)
		p.WantProblem(ErrorOf(p.Admin.Registration(ctx, withdrawn.UUID)), api.CodeNotFound)
		if records := MustList(p, p.Admin.BootRecords); len(records) != 1 || records[0].MAC != kept.MAC {
			p.Errorf("boot records: %+v", records)
		}
		if traces := Must[[]api.BootTrace](p)(p.Control.Netboot.Traces(ctx, withdrawn.MAC)); len(traces) > 0 {
			p.Errorf("traces: %+v", traces)
		}
		if r := p.Registration(kept.UUID); r.State != api.AwaitingSetup || r.DisconnectReason != "" {
			p.Errorf("the machine of the other booter: %+v", r)
		}
		if !slices.ContainsFunc(p.FleetStatus().Attention, func(i api.AttentionItem) bool { return i.Subject == "network far" }) {
			p.Error("the status does not mention the network without a booter")
		}
		p.JoinBooter("far", "far")
	})
}
