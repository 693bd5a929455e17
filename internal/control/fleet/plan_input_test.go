package fleet

import (
	"encoding/json"
	"errors"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/control/fleet/planning"
)

// agrees checks that an incremental reader returns the same state as a new one. It
// ignores last-seen times, which do not affect plans.
func agrees(t testing.TB, s *Fleet, f *planning.FleetReader, now time.Time) planning.FleetState {
	t.Helper()
	got := must[planning.FleetState](t)(f.ReadWhole(t.Context(), now))
	want := must[planning.FleetState](t)(s.NewFleetReader().ReadWhole(t.Context(), now))
	plain := func(state planning.FleetState) planning.FleetState {
		state.Version, state.Fresh = 0, ""
		state.Nodes = append([]planning.FleetNode(nil), state.Nodes...)
		for i := range state.Nodes {
			n := &state.Nodes[i]
			if n.LastSeen = nil; n.Link != nil {
				l := *n.Link
				l.LastLinked, n.Link = time.Time{}, &l
			}
		}
		return state
	}
	if diff := cmp.Diff(plain(want), plain(got), cmpopts.EquateEmpty()); diff != "" {
		t.Fatalf("the cached fleet state is stale (-stored +cached):\n%s", diff)
	}
	return got
}

// TestFleetAtRest checks that heartbeats do not cause an idle fleet to be reread, and
// that any other write is seen by the next read.
func TestFleetAtRest(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		n := twoNodes(t, s)
		host := api.Caller{NodeID: n[0]}
		s.mustSet(t, child(nil, "b1", n, []string{"p1 placed"}, nil))
		said := api.LinkPoll{CurrentGeneration: 1, Version: "1", Capability: 1, BootID: "b"}
		hear := func(now time.Time) error {
			return s.KeepLinks(ctx, now, []delivery.NodeSeen{{NodeID: n[0], At: now, Said: said}})
		}
		if err := hear(start); err != nil {
			t.Fatal(err)
		}
		f := s.NewFleetReader()
		was := agrees(t, s, f, start)
		for range 2 {
			s.Heartbeat(start.Add(time.Second), boxNo(1).uuid)
			if err := errors.Join(hear(start.Add(time.Second)), s.FlushSeen(ctx, start)); err != nil {
				t.Fatal(err)
			}
			if is := agrees(t, s, f, start); is.Version != was.Version {
				t.Fatal("heartbeats alone caused the fleet to be reread")
			}
		}
		claim := api.Claim{}
		for _, change := range []struct {
			name string
			do   func() error
		}{
			{"a report", func() error {
				return s.KeepReport(ctx, start, host, resource.Report{Generation: 1, Outcome: resource.OutcomeOK})
			}},
			{"owned resources", func() error { return s.KeepOwned(ctx, start, host, []resource.Owned{{Ref: "file:/x"}}) }},
			{"health", func() error {
				_, err := s.KeepHealth(ctx, start, host, []api.PlacementHealth{{ID: "p1", Healthy: true}}, true)
				return err
			}},
			{"a profile", func() error {
				return s.KeepProfile(ctx, start, host, api.Profile{Profile: json.RawMessage(`{"arch":"amd64"}`)})
			}},
			{"a failure", func() error {
				_, err := s.RealiseFailed(ctx, start, api.SystemCaller, n[0], 3, errors.New("x"))
				return err
			}},
			{"a second failure, which is not audited", func() error {
				_, err := s.RealiseFailed(ctx, start.Add(time.Hour), api.SystemCaller, n[0], 3, errors.New("y"))
				return err
			}},
			{"a label", func() error {
				_, err := s.LabelNode(ctx, start, ada, n[0], api.LabelChange{Set: map[string]string{"rack": "r1"}})
				return err
			}},
			{"a claim", func() (err error) {
				claim, err = s.AddClaim(ctx, start, ada, api.CreateClaimRequest{NodeID: n[0], Holder: "k8s", Lease: 60})
				return err
			}},
			{"a claim renewal", func() error {
				_, err := s.RenewClaim(ctx, start.Add(time.Minute), ada, claim.ID, api.ClaimRenewal{Lease: 600})
				return err
			}},
			{"a claim release", func() error { _, err := s.ReleaseClaim(ctx, start, ada, claim.ID); return err }},
			{"a policy", func() error { _, err := s.RaiseNode(ctx, start, ada, n[0], "no_provision"); return err }},
			{"a declaration", func() error { return s.Realise(ctx, start, api.SystemCaller, n[1], "b1", saysOf(t, 1, "x")) }},
			{"a target", func() error {
				s.mustSet(t, child(must[*api.Blueprint](t)(s.CachedTarget.Load(), nil), "b2", n))
				return nil
			}},
		} {
			if err := change.do(); err != nil {
				t.Fatalf("%s: %v", change.name, err)
			}
			is := agrees(t, s, f, start)
			if is.Version == was.Version {
				t.Errorf("%s was not seen", change.name)
			}
			was = is
		}
	})
}

// TestFleetElsewhere checks that another process's write is seen immediately if it is
// audited, and after a delay otherwise.
func TestFleetElsewhere(t *testing.T) {
	s := open(t, postgresURL(t))
	n := twoNodes(t, s)
	host := api.Caller{NodeID: n[0]}
	s.mustSet(t, child(nil, "b1", n, []string{"p1 placed"}, nil))
	other := open(t, s.DataSource())
	f := s.NewFleetReader()
	read := func(now time.Time) int64 { return must[planning.FleetState](t)(f.ReadWhole(t.Context(), now)).Version }
	was := read(start)
	if err := other.KeepReport(t.Context(), start, host, resource.Report{Generation: 1, Outcome: resource.OutcomeOK}); err != nil {
		t.Fatal(err)
	}
	if read(start.Add(time.Second)) != was {
		t.Error("the fleet was reread although the feed did not advance")
	}
	agrees(t, s, f, start.Add(planning.SharedRefreshInterval))
	was = read(start.Add(planning.SharedRefreshInterval))
	must[api.Node](t)(other.LabelNode(t.Context(), start, ada, n[0], api.LabelChange{Set: map[string]string{"rack": "r1"}}))
	if read(start.Add(planning.SharedRefreshInterval)) == was {
		t.Error("an audited change was not seen")
	}
}

// Reading the fleet for a preview does not start planning.
func TestAWholeReadingStartsNoPlanning(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		twoNodes(t, s)
		f := s.NewFleetReader()
		for range 2 {
			if whole := must[planning.FleetState](t)(f.ReadWhole(t.Context(), start)); len(whole.Nodes) != 2 {
				t.Errorf("the full read has %d nodes", len(whole.Nodes))
			}
			if is := must[planning.FleetState](t)(f.Read(t.Context(), start)); is.Planned || len(is.Nodes) > 0 {
				t.Errorf("planned %v, %d nodes", is.Planned, len(is.Nodes))
			}
		}
	})
}
