package fleet

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// A node and its placements are marked held while its machine is disabled or pending.
func TestNodeIsHeldWhileUnapproved(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	ctx, b := t.Context(), machineNo(1)
	setUpSite(t, s)
	setUpNode(t, s, b, startTime)
	node := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)).NodeID
	insertPlacement(t, s, node, "p1", "service", "placed")
	check := func(want api.RegistrationState) {
		t.Helper()
		for where, got := range map[string]api.RegistrationState{
			"nodes":      must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{}))[0].Held,
			"node":       must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Held,
			"placements": must[[]api.PlacementRecord](t)(api.All(ctx, s.Planning.ListPlacements, api.PlacementFilter{State: api.PlacementAny}))[0].NodeHeld,
			"placement":  must[api.PlacementRecord](t)(s.Planning.LoadPlacement(ctx, "p1")).NodeHeld,
		} {
			if got != want {
				t.Errorf("%s: held %q, want %q", where, got, want)
			}
		}
	}
	check("")
	must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
	check(api.Disabled)
	must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, b.registerRequest()))
	check(api.Pending)
	must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: b.uuid, Reason: "burnt"}))
	check("")
}

// reportRetired sends the final report of an agent that has retired.
func reportRetired(t testing.TB, s *Fleet, node string) {
	t.Helper()
	r := testReport(time.Hour, resource.OutcomeOK)
	r.Trigger = resource.TriggerRetire
	if err := s.Delivery.SaveReport(t.Context(), startTime.Add(time.Hour), api.Caller{NodeID: node, Scope: api.ScopeAgent}, r); err != nil {
		t.Fatal(err)
	}
}

// A node with its own declaration keeps its key until its agent has retired.
func TestRemovalRetiresNodeWithOwnResources(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	for i, emptied := range []bool{false, true} {
		b := machineNo(i + 1)
		k := setUpNode(t, s, b, startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)).NodeID
		exerciseLink(t, s, node)
		if emptied { // the agent may still have the earlier resources
			must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, resource.Declaration{}))
		}
		for _, e := range []api.Event{lifecycle.GracefulRemove, lifecycle.Resume, lifecycle.GracefulRemove} {
			must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, e))
			s.mustExpire(t, startTime)
			s.mustExpire(t, startTime)
			if got := pendingCommands(t, s, node); (got == "retire") != (e == lifecycle.GracefulRemove) {
				t.Fatalf("emptied %v: after %s the pending commands are %q", emptied, e, got)
			}
			must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, k.APIKey, ""))
		}
		reportRetired(t, s, node)
		_, err := s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
	}
	checkStore(t, s)
}

// Only the removal that asked for it keeps boot records, and an expunge never does.
func TestKeepBootRecords(t *testing.T) {
	s, ctx := openFleet(t, sqliteURL(t)), t.Context()
	setUpSite(t, s)
	for i, then := range []api.Event{"", lifecycle.Resume, lifecycle.Expunge} {
		b, want := machineNo(i+1), api.BootDecommissioned
		setUpNode(t, s, b, startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)).NodeID
		must[api.Node](t)(s.At(startTime, ada).RemoveNode(ctx, node, api.RemoveNodeRequest{KeepBootRecords: true}))
		switch then {
		case lifecycle.Resume:
			must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, then))
			must[api.Node](t)(s.At(startTime, ada).TransitionNode(ctx, node, lifecycle.GracefulRemove))
		case lifecycle.Expunge:
			must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: b.uuid, Reason: "stolen"}))
		default:
			want = api.Enrolled
		}
		s.mustExpire(t, startTime)
		st, m := loadMachine(t, s, b.uuid)
		if st.NodeState != api.NodeDecommissioned || st.Credential != lifecycle.NoCredential || st.Boots[m.BootRecordIndex(b.mac)].State != want {
			t.Errorf("then %q: %+v", then, st)
		}
		_, err := s.At(startTime, ada).RemoveNode(ctx, node, api.RemoveNodeRequest{KeepBootRecords: then != ""})
		wantCode(t, err, api.CodeConflict)
	}
	// A kept record needs no reactivation for a new setup.
	must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, machineNo(1).uuid, lifecycle.FactoryReset))
	setUpNode(t, s, machineNo(1), startTime)
	checkStore(t, s)
}
