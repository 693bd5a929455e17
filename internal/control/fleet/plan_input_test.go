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
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/presence"
)

// checkFleetCache checks that an incremental reader returns the same state as a new one. It
// ignores last-seen times, which do not affect plans.
func checkFleetCache(t testing.TB, s *Fleet, f *planning.FleetReader, now time.Time) planning.FleetState {
	t.Helper()
	got := must[planning.FleetState](t)(f.ReadAll(t.Context(), now))
	want := must[planning.FleetState](t)(s.Planning.NewFleetReader().ReadAll(t.Context(), now))
	plain := func(state planning.FleetState) planning.FleetState {
		state.Version, state.NextBlueprintID = 0, ""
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

// TestFleetReaderCachesIdleFleet checks that heartbeats do not cause an idle fleet to
// be reread, and that any other write is seen by the next read.
func TestFleetReaderCachesIdleFleet(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		n := twoNodes(t, s)
		host := api.Caller{NodeID: n[0]}
		s.mustSetTarget(t, childBlueprint(nil, "b1", n, []string{"p1 placed"}, nil))
		poll := api.LinkPoll{CurrentGeneration: 1, Version: "1", Capability: 1, BootID: "b"}
		saveLink := func(now time.Time) error {
			return s.Delivery.WriteLinks(ctx, now, []presence.NodeSeen{{NodeID: n[0], At: now, Poll: poll}})
		}
		if err := saveLink(startTime); err != nil {
			t.Fatal(err)
		}
		f := s.Planning.NewFleetReader()
		prev := checkFleetCache(t, s, f, startTime)
		for range 2 {
			s.RecordHeartbeat(startTime.Add(time.Second), machineNo(1).uuid)
			if err := errors.Join(saveLink(startTime.Add(time.Second)), s.FlushLastSeen(ctx, startTime)); err != nil {
				t.Fatal(err)
			}
			if current := checkFleetCache(t, s, f, startTime); current.Version != prev.Version {
				t.Fatal("heartbeats alone caused the fleet to be reread")
			}
		}
		claim := api.Claim{}
		for _, change := range []struct {
			name string
			do   func() error
		}{
			{"a report", func() error {
				return s.Delivery.SaveReport(ctx, startTime, host, resource.Report{Generation: 1, Outcome: resource.OutcomeOK})
			}},
			{"owned resources", func() error { return s.Delivery.SaveOwnedJSON(ctx, startTime, host, `[{"ref":"file:/x"}]`) }},
			{"health", func() error {
				_, err := s.Delivery.SaveHealth(ctx, startTime, host, []api.PlacementHealth{{ID: "p1", Healthy: true}}, true)
				return err
			}},
			{"a profile", func() error {
				return s.At(startTime, host).LinkProfile(ctx, api.Profile{Profile: json.RawMessage(`{"arch":"amd64"}`)})
			}},
			{"a failure", func() error {
				_, err := s.Planning.RecordDeliveryFailure(ctx, startTime, api.SystemCaller, n[0], 3, errors.New("x"))
				return err
			}},
			{"a second failure, which is not audited", func() error {
				_, err := s.Planning.RecordDeliveryFailure(ctx, startTime.Add(time.Hour), api.SystemCaller, n[0], 3, errors.New("y"))
				return err
			}},
			{"a label", func() error {
				_, err := s.At(startTime, ada).LabelNode(ctx, n[0], api.LabelChange{Set: map[string]string{"rack": "r1"}})
				return err
			}},
			{"a claim", func() (err error) {
				claim, err = s.At(startTime, ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: n[0], Holder: "k8s", Lease: 60})
				return err
			}},
			{"a claim renewal", func() error {
				_, err := s.At(startTime.Add(time.Minute), ada).RenewClaim(ctx, claim.ID, api.ClaimRenewal{Lease: 600})
				return err
			}},
			{"a claim release", func() error { _, err := s.At(startTime, ada).ReleaseClaim(ctx, claim.ID); return err }},
			{"a policy", func() error { _, err := s.At(startTime, ada).TransitionNode(ctx, n[0], "no_provision"); return err }},
			{"a declaration", func() error {
				return s.Planning.PublishDeclaration(ctx, startTime, api.SystemCaller, n[1], "b1", motdDeclaration(t, 1, "x"))
			}},
			{"a target", func() error {
				s.mustSetTarget(t, childBlueprint(must[*api.Blueprint](t)(s.CachedTarget.Load(), nil), "b2", n))
				return nil
			}},
		} {
			if err := change.do(); err != nil {
				t.Fatalf("%s: %v", change.name, err)
			}
			current := checkFleetCache(t, s, f, startTime)
			if current.Version == prev.Version {
				t.Errorf("%s was not seen", change.name)
			}
			prev = current
		}
	})
}

// TestFleetReaderSeesOtherReplicas checks that another process's write is seen immediately if it is
// audited, and after a delay otherwise.
func TestFleetReaderSeesOtherReplicas(t *testing.T) {
	t.Parallel()
	s := openFleet(t, postgresURL(t))
	n := twoNodes(t, s)
	host := api.Caller{NodeID: n[0]}
	s.mustSetTarget(t, childBlueprint(nil, "b1", n, []string{"p1 placed"}, nil))
	other := openFleet(t, s.DataSource())
	f := s.Planning.NewFleetReader()
	read := func(now time.Time) int64 { return must[planning.FleetState](t)(f.ReadAll(t.Context(), now)).Version }
	prev := read(startTime)
	if err := other.Delivery.SaveReport(t.Context(), startTime, host, resource.Report{Generation: 1, Outcome: resource.OutcomeOK}); err != nil {
		t.Fatal(err)
	}
	if read(startTime.Add(time.Second)) != prev {
		t.Error("the fleet was reread although the feed did not advance")
	}
	checkFleetCache(t, s, f, startTime.Add(planning.SharedRefreshInterval))
	prev = read(startTime.Add(planning.SharedRefreshInterval))
	must[api.Node](t)(other.At(startTime, ada).LabelNode(t.Context(), n[0], api.LabelChange{Set: map[string]string{"rack": "r1"}}))
	if read(startTime.Add(planning.SharedRefreshInterval)) == prev {
		t.Error("an audited change was not seen")
	}
}

// Reading the fleet for a preview does not start planning.
func TestFullFleetReadDoesNotStartPlanning(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		twoNodes(t, s)
		f := s.Planning.NewFleetReader()
		for range 2 {
			if whole := must[planning.FleetState](t)(f.ReadAll(t.Context(), startTime)); len(whole.Nodes) != 2 {
				t.Errorf("the full read has %d nodes", len(whole.Nodes))
			}
			if current := must[planning.FleetState](t)(f.Read(t.Context(), startTime)); current.Planned || len(current.Nodes) > 0 {
				t.Errorf("planned %v, %d nodes", current.Planned, len(current.Nodes))
			}
		}
	})
}

// A request's time is taken before it waits for the database, so a node's first refresh
// can be dated before the completion of its setup, which was committed first.
func TestEarlyRefreshCountsAsInventory(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		setUpSite(t, s)
		b, created := machineNo(0), startTime.Add(time.Minute)
		announceAndSurvey(t, s, b, startTime)
		k := completeSetup(t, s, b, created)
		c := must[api.Caller](t)(s.Auth.VerifySecret(t.Context(), created, k.APIKey, ""))
		must[api.Registration](t)(s.At(created.Add(-time.Millisecond), c).Refresh(t.Context(), api.RefreshRequest{Epoch: 1, Sysinfo: b.sysinfo(), Version: "1"}))
		state := must[planning.FleetState](t)(s.Planning.NewFleetReader().ReadAll(t.Context(), created))
		if n := state.Nodes[0]; n.State != api.NodeInService || !n.HasInventory {
			t.Errorf("node is %s, HasInventory = %v; want it in service with an inventory", n.State, n.HasInventory)
		}
	})
}
