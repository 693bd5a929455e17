package workloads_test

import (
	"encoding/json"
	"errors"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/presence"
)

// TestFleetReaderCachesIdleFleet checks that heartbeats do not cause an idle fleet to
// be reread, and that any other write is seen by the next read.
func TestFleetReaderCachesIdleFleet(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		n := TwoNodes(t, s)
		host := api.Caller{NodeID: n[0]}
		s.MustSetTarget(t, ChildBlueprint(nil, "b1", n, []string{"p1 placed"}, nil))
		poll := api.LinkPoll{CurrentGeneration: 1, Version: "1", Capability: 1, BootID: "b"}
		saveLink := func(now time.Time) error {
			return s.Delivery.WriteLinks(ctx, now, []presence.NodeSeen{{NodeID: n[0], At: now, Poll: poll}})
		}
		if err := saveLink(StartTime); err != nil {
			t.Fatal(err)
		}
		f := s.Planning.NewFleetReader()
		prev := CheckFleetCache(t, s, f, StartTime)
		for range 2 {
			s.RecordHeartbeat(StartTime.Add(time.Second), MachineNo(1).UUID)
			if err := errors.Join(saveLink(StartTime.Add(time.Second)), s.FlushLastSeen(ctx, StartTime)); err != nil {
				t.Fatal(err)
			}
			if current := CheckFleetCache(t, s, f, StartTime); current.Version != prev.Version {
				t.Fatal("heartbeats alone caused the fleet to be reread")
			}
		}
		claim := api.Claim{}
		for _, change := range []struct {
			name string
			do   func() error
		}{
			{"a report", func() error {
				return s.At(StartTime, host).LinkReport(ctx, resource.Report{Generation: 1, Outcome: resource.OutcomeOK})
			}},
			{"owned resources", func() error { return s.At(StartTime, host).SetLinkOwnedJSON(ctx, `[{"ref":"file:/x"}]`, 1) }},
			{"health", func() error {
				_, err := s.Delivery.SaveHealth(ctx, StartTime, host, []api.PlacementHealth{{ID: "p1", Healthy: true}}, true)
				return err
			}},
			{"a profile", func() error {
				return s.At(StartTime, host).LinkProfile(ctx, api.Profile{Profile: json.RawMessage(`{"arch":"amd64"}`)})
			}},
			{"a failure", func() error {
				_, err := s.Planning.RecordDeliveryFailure(ctx, StartTime, api.SystemCaller, n[0], 3, errors.New("x"))
				return err
			}},
			{"a second failure, which is not audited", func() error {
				_, err := s.Planning.RecordDeliveryFailure(ctx, StartTime.Add(time.Hour), api.SystemCaller, n[0], 3, errors.New("y"))
				return err
			}},
			{"a label", func() error {
				_, err := s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
					IDs: []string{n[0]}, Labels: api.LabelChange{Set: map[string]string{"rack": "r1"}},
				})
				return err
			}},
			{"a claim", func() (err error) {
				claim, err = s.At(StartTime, Ada).AddClaim(ctx, api.CreateClaimRequest{NodeID: n[0], Holder: "k8s", Lease: 60})
				return err
			}},
			{"a claim renewal", func() error {
				_, err := s.At(StartTime.Add(time.Minute), Ada).RenewClaim(ctx, claim.ID, api.ClaimRenewal{Lease: 600})
				return err
			}},
			{"a claim release", func() error { _, err := s.At(StartTime, Ada).ReleaseClaim(ctx, claim.ID); return err }},
			{"a policy", func() error { _, err := s.At(StartTime, Ada).TransitionNode(ctx, n[0], "no_provision"); return err }},
			{"a declaration", func() error {
				return s.Planning.PublishDeclaration(ctx, StartTime, api.SystemCaller, n[1], "b1", motdDeclaration(t, 1, "x"))
			}},
			{"a target", func() error {
				s.MustSetTarget(t, ChildBlueprint(Must[*api.Blueprint](t)(s.CachedTarget.Load(), nil), "b2", n))
				return nil
			}},
		} {
			if err := change.do(); err != nil {
				t.Fatalf("%s: %v", change.name, err)
			}
			current := CheckFleetCache(t, s, f, StartTime)
			if current.Version == prev.Version {
				t.Errorf("%s was not seen", change.name)
			}
			prev = current
		}
	})
}

// A read costs what has changed, whichever replica changed it.
func TestFleetReaderReadsOnlyWhatChanged(t *testing.T) {
	ForEachEngineWithReplicas(t, func(t *testing.T, s *Fixture) {
		const size = 12
		ctx, other, n := t.Context(), s.OtherReplica(t), setUpNodes(t, s, size)
		s.MustSetTarget(t, ChildBlueprint(nil, "b1", n, []string{"p1 placed"}))
		f := s.Planning.NewFleetReader()
		rows := func(now time.Time) int {
			t.Helper()
			before := s.Planning.CountsForTest().Rows
			Must[planning.FleetState](t)(f.Read(ctx, now))
			read := s.Planning.CountsForTest().Rows - before
			CheckFleetCache(t, s, f, now)
			return read
		}
		rows(StartTime)
		if got := rows(StartTime); got != 1 {
			t.Errorf("without a change: %d rows", got)
		}
		poll := api.LinkPoll{CurrentGeneration: 1, Version: "1", Capability: 1, BootID: "b"}
		for name, change := range map[string]func() error{
			"a report": func() error {
				return other.At(StartTime, api.Caller{NodeID: n[0]}).LinkReport(ctx, SampleReport(0, resource.OutcomeOK))
			},
			"a connection": func() error {
				return other.Delivery.WriteLinks(ctx, StartTime, []presence.NodeSeen{{NodeID: n[1], At: StartTime, Poll: poll}})
			},
			"a declaration": func() error {
				return other.Planning.PublishDeclaration(ctx, StartTime, api.SystemCaller, n[2], "b1", motdDeclaration(t, 1, "x"))
			},
			"a label": func() error {
				return ErrorOf(other.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
					IDs: []string{n[3]}, Labels: api.LabelChange{Set: map[string]string{"rack": "r1"}},
				}))
			},
		} {
			if err := change(); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			if got := rows(StartTime); got > 2*size { // a full read takes at least four for each node
				t.Errorf("after %s: %d rows", name, got)
			}
		}
		AnnounceAndSurvey(t, other, MachineNo(size+1), StartTime)
		CompleteSetup(t, other, MachineNo(size+1), StartTime)
		if got := rows(StartTime); got > 3*size {
			t.Errorf("after a node joined: %d rows", got)
		}

		ExecSQL(t, s, "UPDATE nodes SET force_reason = 'by hand'")
		if got := rows(StartTime.Add(planning.FullReadInterval)); got < 4*size {
			t.Errorf("the periodic full read: %d rows", got)
		}
	})
}

// Reading the fleet for a preview does not start planning.
func TestFullFleetReadDoesNotStartPlanning(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		TwoNodes(t, s)
		f := s.Planning.NewFleetReader()
		for range 2 {
			if whole := Must[planning.FleetState](t)(f.ReadAll(t.Context(), StartTime)); len(whole.Nodes) != 2 {
				t.Errorf("the full read has %d nodes", len(whole.Nodes))
			}
			if current := Must[planning.FleetState](t)(f.Read(t.Context(), StartTime)); current.Planned || len(current.Nodes) > 0 {
				t.Errorf("planned %v, %d nodes", current.Planned, len(current.Nodes))
			}
		}
	})
}

// A request's time is taken before it waits for the database, so a node's first refresh
// can be dated before the completion of its setup, which was committed first.
func TestEarlyRefreshCountsAsInventory(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		b, created := MachineNo(0), StartTime.Add(time.Minute)
		AnnounceAndSurvey(t, s, b, StartTime)
		k := CompleteSetup(t, s, b, created)
		c := Must[api.Caller](t)(s.CallerOf(t.Context(), created, k.APIKey, ""))
		Must[api.Registration](t)(s.At(created.Add(-time.Millisecond), c).Refresh(t.Context(), api.RefreshRequest{Attempt: 1, Sysinfo: b.Sysinfo(), Version: "1"}))
		state := Must[planning.FleetState](t)(s.Planning.NewFleetReader().ReadAll(t.Context(), created))
		if n := state.Nodes[0]; n.State != api.NodeInService || !n.HasInventory {
			t.Errorf("node is %s, HasInventory = %v; want it in service with an inventory", n.State, n.HasInventory)
		}
	})
}
