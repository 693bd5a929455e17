package workloads_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/testbed"
)

// skipping returns a keepalive, which is answered at once, from an agent that has skipped the given documents.
func skipping(documents ...any) api.LinkPoll {
	skipped := &api.SkippedUploads{Digests: map[api.Document]string{}}
	for _, d := range documents {
		kind, digest := api.DocumentDigest(d)
		skipped.Digests[kind] = digest
	}
	return api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b", Busy: true, Skipped: skipped}
}

// lastEntryOutsidePlanning returns the sequence number of the newest audit entry that is not about a blueprint
// or a rollout. The planner writes those in the background, while it verifies a node's own resources.
func lastEntryOutsidePlanning(p *Server) int64 {
	p.Helper()
	for e, err := range api.Each(p.Context(), p.Admin.Audit, api.AuditFilter{NewestFirst: true}) {
		p.OK(err)
		kind, _, _ := strings.Cut(e.Subject, "/")
		if kind != "blueprint" && kind != "rollout" {
			return e.Seq
		}
	}
	return 0
}

func TestStoredDigestsAreThoseOfWhatWasSent(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		ctx, h, other := p.Context(), p.NewAgent(1), p.NewAgent(2)
		p.Declare(h.Node, "a")
		machine := p.NewBareMachine(1)
		refresh := api.RefreshRequest{Sysinfo: machine.Sysinfo(), Disks: machine.Disks, Version: "1"}
		report := resource.Report{Generation: 1, Trigger: "start", Finished: p.Clock(), Outcome: resource.OutcomeOK,
			Lines: []resource.Line{{Ref: "file:/etc/<motd>", Outcome: resource.OutcomeOK}}}
		owned := []resource.Owned{{Ref: "file:/etc/motd", Origin: resource.OriginCreated, Since: p.Clock().In(time.FixedZone("", 3600))}}
		profile := api.Profile{Profile: []byte(`{"os": "debian"}`), Facts: map[string]string{"address": "10.0.0.1"}}
		replica := p.OtherReplica()
		all := func() api.LinkPoll { return skipping(refresh, report, owned, profile, []api.PlacementHealth(nil)) }
		check := func(when string, want ...api.Document) {
			p.Helper()
			a, err := replica.As(api.Caller{NodeID: h.Node, ServerUUID: h.UUID}).LinkNext(ctx, all())
			p.OK(err)
			if slices.Sort(want); !slices.Equal(a.Missing, want) {
				p.Errorf("%s: it lacks %q, want %q", when, a.Missing, want)
			}
		}
		check("at first", "refresh", "report", "owned", "profile", "health")
		p.OK(ErrorOf(h.Client.Refresh(ctx, refresh)))
		p.OK(h.Client.LinkReport(ctx, report))
		p.OK(h.Client.SetLinkOwned(ctx, owned))
		p.OK(h.Client.LinkProfile(ctx, profile))
		p.OK(h.Client.SetLinkHealth(ctx, nil))
		check("after the uploads")
		if a := Must[api.LinkResponse](p)(other.Client.LinkNext(ctx, all())); len(a.Missing) != 5 {
			p.Errorf("another node lacks only %q", a.Missing)
		}

		// Without a refresh, the machine still counts as seen when its agent starts.
		head := lastEntryOutsidePlanning(p)
		p.Advance(time.Minute)
		starting := all()
		starting.Skipped.Starting = true
		p.OK(ErrorOf(h.Client.LinkNext(ctx, starting)))
		// While a heartbeat is being saved, it is neither in memory nor in the database.
		testbed.WaitFor(p, "the machine to be seen", func() bool {
			return p.Clock().Sub(p.Registration(h.UUID).LastSeen) <= time.Second
		})
		if after := lastEntryOutsidePlanning(p); after != head {
			p.Errorf("the audit log went from entry %d to %d", head, after)
		}

		report.Lines[0].Reason = strings.Repeat("x", 5000)
		p.OK(h.Client.LinkReport(ctx, report))
		check("after a trimmed report", "report")
		refresh.Hostname = "chosen-by-the-node"
		p.OK(ErrorOf(h.Client.Refresh(ctx, refresh)))
		check("while a name is withheld", "refresh", "report")
		p.ExecBehindItsBack("DELETE FROM node_mirrors WHERE kind = 'owned'")
		check("after a loss", "refresh", "report", "owned")
	})
}

// A poll that a shutdown cuts short is normally answered without an error.
func TestUncheckedDocumentsAreNotConfirmed(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		ctx, cancel := context.WithCancel(p.Context())
		cancel()
		_, err := p.Control.As(api.Caller{NodeID: h.Node, ServerUUID: h.UUID}).LinkNext(ctx, skipping(api.Profile{}))
		p.WantProblem(err, api.CodeUnavailable)
	})
}

func TestOnlyDocumentsThatARebootExplainsAreRenewed(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		ctx, h := p.Context(), p.NewAgent(1)
		services := func(boot, name string, startedAt int64) api.Services {
			return api.Services{BootID: boot, Running: []api.RunningService{{Name: name, StartedAt: startedAt}}}
		}
		p.OK(h.Client.LinkServices(ctx, services("a", "web.service", 1)))
		for name, want := range map[string][]api.Document{
			"web.service":   {api.SoftwareDocument},
			"other.service": {api.ServicesDocument, api.SoftwareDocument},
		} {
			poll := skipping(services("b", name, 2), api.SoftwareSummary{BootID: "b"})
			poll.Skipped.ServicesStartedAt = []int64{2}
			if a := Must[api.LinkResponse](p)(h.Client.LinkNext(ctx, poll)); !slices.Equal(a.Missing, want) {
				p.Errorf("with %s it lacks %q, want %q", name, a.Missing, want)
			}
		}
	})
}
