package machines_test

import (
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/enrolltoken"
)

func (b farBooter) sight(p *Server, mac string) []api.BootRecord {
	return Must[[]api.BootRecord](p)(b.ReportSightings(p.Context(), "", []api.Sighting{{MAC: mac, Interface: "br0"}}))
}

// addressInFeed returns the address at which the booter would serve a NIC.
func (b farBooter) addressInFeed(p *Server, mac string) string {
	for _, r := range Must[api.BooterFeed](p)(b.Feed(p.Context(), "", 0, 0)).Records {
		if r.MAC == mac {
			return r.Address
		}
	}
	return ""
}

func editPolicy(p *Server, edit func(*api.BootPolicy)) {
	policy := MustCall(p, p.Admin.BootPolicy)
	edit(&policy)
	p.OK(ErrorOf(p.Admin.SetBootPolicy(p.Context(), policy)))
}

func TestRenamedNetworkKeepsItsBootersAndNICs(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		far, own, other := addFarBooter(p), p.NewBareMachine(1), p.NewBareMachine(2)
		far.announce(own)
		other.ReadyForApproval()
		check := func(step string) {
			if got, foreign := far.addressInFeed(p, own.MAC), far.addressInFeed(p, other.MAC); got != own.Addr || foreign != "" {
				p.Errorf("after %s, the booter serves its own NIC at %q, and the other network's at %q", step, got, foreign)
			}
		}
		editPolicy(p, func(b *api.BootPolicy) { b.Networks[0].Name, b.Networks[1].Name = "far", "lab" })
		check("a swap of names")

		removed := MustCall(p, p.Admin.BootPolicy).Networks[1]
		editPolicy(p, func(b *api.BootPolicy) { b.Networks = b.Networks[:1] })
		removed.Name = "blue"
		editPolicy(p, func(b *api.BootPolicy) { b.Networks = append(b.Networks, removed) })
		p.OK(p.Admin.SetBooterNetworks(p.Context(), "far", api.BooterNetworks{Networks: []string{"blue"}}))
		check("a return under another name")
	})
}

func TestNICMovesToAnotherBootersNetwork(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, far, m := p.Context(), addFarBooter(p), p.NewBareMachine(1)
		before := m.ReportSighting()
		if records := far.sight(p, m.MAC); len(records) > 0 {
			p.Errorf("the booter got the other network's record: %+v", records)
		}
		if r := Must[api.BootRecord](p)(p.Admin.BootRecord(ctx, m.MAC)); r.Seq != before.Seq || r.Conflict == nil || r.Conflict.Network != "far" {
			p.Errorf("after the sighting: %+v", r)
		}
		if !slices.ContainsFunc(p.FleetStatus().Attention, func(i api.AttentionItem) bool { return strings.Contains(i.Message, "at booter far") }) {
			p.Error("the status does not show the conflict")
		}

		editPolicy(p, func(b *api.BootPolicy) { b.Networks[1].Gateway = "10.78.0.254" })
		networking := *before.Networking
		networking.Address = "10.78.0.150/24"
		r := Must[api.BootRecord](p)(p.Admin.SetBootRecord(ctx, m.MAC, api.BootChange{Networking: &networking}))
		if r.Network != "far" || r.Networking.Gateway != "10.78.0.254" || r.Conflict != nil {
			p.Errorf("after the move: %+v", r)
		}
		if far.announce(m); m.Addr != "10.78.0.150" {
			p.Errorf("the machine got %s", m.Addr)
		}
	})
}

func TestEnableNICAmongSeveralNetworks(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, far, mac := p.Context(), addFarBooter(p), p.NewBareMachine(1).MAC
		editPolicy(p, func(b *api.BootPolicy) { b.AutoEnroll = false })
		// Another booter has seen the NIC first, on no known network.
		p.OK(ErrorOf(p.Booter.ReportSightings(ctx, "", []api.Sighting{{MAC: mac, Giaddr: "10.99.0.1"}})))
		far.sight(p, mac)
		if r := Must[api.BootRecord](p)(p.Admin.TransitionBootRecord(ctx, mac, lifecycle.Enroll)); r.Address != "10.78.0.100" {
			p.Errorf("the enabled NIC: %+v", r)
		}
	})
}

func TestOnlyAdminGivesBooterAnotherPrefix(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		addFarBooter(p)
		set := func(networks ...api.AdminNetwork) error {
			policy := MustCall(p, p.Admin.BootPolicy)
			policy.Networks = networks
			return ErrorOf(p.Full.SetBootPolicy(p.Context(), policy))
		}
		networks := MustCall(p, p.Admin.BootPolicy).Networks
		lab, far := networks[0], networks[1]
		other := api.AdminNetwork{Name: "far", Prefix: "10.79.0.0/24", Start: "10.79.0.100", End: "10.79.0.199"}
		p.WantProblem(set(lab, other), api.CodeForbidden)
		lab.Name = "far"
		p.WantProblem(set(lab), api.CodeForbidden)

		lab.Name, far.End = "renamed", "10.78.0.150"
		p.OK(set(lab, far))
		p.OK(set(lab))
		p.WantProblem(set(lab, other), api.CodeForbidden)
		editPolicy(p, func(b *api.BootPolicy) { b.Networks = append(b.Networks, other) })
		p.OK(set(lab, other, api.AdminNetwork{Name: "new", Prefix: far.Prefix, Start: far.Start, End: far.End}))
	})
}

func TestUnusedBooterTokenKeepsItsPrefix(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		blue := api.AdminNetwork{Name: "blue", Prefix: "10.78.0.0/24", Start: "10.78.0.100", End: "10.78.0.199"}
		editPolicy(p, func(b *api.BootPolicy) { b.Networks = append(b.Networks, blue) })
		issued := Must[api.BooterToken](p)(p.Admin.IssueBooterToken(ctx, api.BooterNetworks{Networks: []string{"blue"}}))

		policy := MustCall(p, p.Admin.BootPolicy)
		policy.Networks[1] = api.AdminNetwork{Name: "blue", Prefix: "10.79.0.0/24", Start: "10.79.0.100", End: "10.79.0.199"}
		p.WantProblem(ErrorOf(p.Full.SetBootPolicy(ctx, policy)), api.CodeForbidden)
		editPolicy(p, func(b *api.BootPolicy) { b.Networks[0].Name, b.Networks[1].Name = "blue", "lab" })

		token, err := enrolltoken.Decode(issued.Token)
		p.OK(err)
		keys := Must[api.BooterKeys](p)(p.Anonymous.WithToken(token.APIKey()).JoinBooter(ctx, api.JoinRequest{Booter: "new"}))
		got := Must[api.BooterFeed](p)(p.Anonymous.WithToken(keys.Booter).Feed(ctx, "", 0, 0)).Policy.Networks
		if len(got) != 1 || got[0].Prefix != blue.Prefix {
			p.Errorf("the booter serves %+v, want only %s", got, blue.Prefix)
		}
	})
}
