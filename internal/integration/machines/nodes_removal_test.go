package machines_test

import (
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// A node and its placements are marked held while its machine is disabled or pending.
func TestNodeIsHeldWhileUnapproved(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	ctx, b := t.Context(), MachineNo(1)
	SetUpSite(t, s)
	SetUpNode(t, s, b, StartTime)
	node := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)).NodeID
	InsertPlacement(t, s, node, "p1", "service", "placed")
	check := func(want api.RegistrationState) {
		t.Helper()
		for where, got := range map[string]api.RegistrationState{
			"nodes":      Must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{}))[0].Held,
			"node":       Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Held,
			"placements": Must[[]api.PlacementRecord](t)(api.All(ctx, s.Planning.ListPlacements, api.PlacementFilter{State: api.PlacementAny}))[0].NodeHeld,
			"placement":  Must[api.PlacementRecord](t)(s.Planning.LoadPlacement(ctx, "p1")).NodeHeld,
		} {
			if got != want {
				t.Errorf("%s: held %q, want %q", where, got, want)
			}
		}
	}
	check("")
	Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
	check(api.Disabled)
	Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest()))
	check(api.Pending)
	Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: b.UUID, Reason: "burnt"}))
	check("")
}

// A node with its own declaration keeps its key until its agent has retired.
func TestRemovalRetiresNodeWithOwnResources(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	for i, emptied := range []bool{false, true} {
		b := MachineNo(i + 1)
		k := SetUpNode(t, s, b, StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)).NodeID
		ExerciseLink(t, s, node)
		if emptied { // the agent may still have the earlier resources
			Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, resource.Declaration{}))
		}
		for _, e := range []api.Event{lifecycle.GracefulRemove, lifecycle.Resume, lifecycle.GracefulRemove} {
			Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, e))
			s.MustExpire(t, StartTime)
			s.MustExpire(t, StartTime)
			if got := PendingCommands(t, s, node); (got == "retire") != (e == lifecycle.GracefulRemove) {
				t.Fatalf("emptied %v: after %s the pending commands are %q", emptied, e, got)
			}
			Must[api.Caller](t)(s.CallerOf(ctx, StartTime, k.APIKey, ""))
		}
		ReportRetired(t, s, node)
		_, err := s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
	}
	CheckStore(t, s)
}

// Only the removal that asked for it keeps boot records, and an expunge never does.
func TestKeepBootRecords(t *testing.T) {
	s, ctx := NewFixture(t, SQLiteURL(t)), t.Context()
	SetUpSite(t, s)
	for i, then := range []api.Event{"", lifecycle.Resume, lifecycle.Expunge} {
		b, want := MachineNo(i+1), api.BootDecommissioned
		SetUpNode(t, s, b, StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)).NodeID
		Must[api.Node](t)(s.At(StartTime, Ada).RemoveNode(ctx, node, api.RemoveNodeRequest{KeepBootRecords: true}))
		switch then {
		case lifecycle.Resume:
			Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, then))
			Must[api.Node](t)(s.At(StartTime, Ada).TransitionNode(ctx, node, lifecycle.GracefulRemove))
		case lifecycle.Expunge:
			Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: b.UUID, Reason: "stolen"}))
		default:
			want = api.Enrolled
		}
		s.MustExpire(t, StartTime)
		st, m := LoadMachine(t, s, b.UUID)
		if st.NodeState != api.NodeDecommissioned || st.Credential != lifecycle.NoCredential || st.Boots[m.BootRecordIndex(b.MAC)].State != want {
			t.Errorf("then %q: %+v", then, st)
		}
		_, err := s.At(StartTime, Ada).RemoveNode(ctx, node, api.RemoveNodeRequest{KeepBootRecords: then != ""})
		WantCode(t, err, api.CodeConflict)
	}
	// A kept record needs no reactivation for a new setup.
	Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, MachineNo(1).UUID, lifecycle.FactoryReset))
	SetUpNode(t, s, MachineNo(1), StartTime)
	CheckStore(t, s)
}
