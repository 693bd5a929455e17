package fleet

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// A node and its placements are marked held while its machine is disabled or pending.
func TestHeld(t *testing.T) {
	s := open(t, sqliteURL(t))
	ctx, b := t.Context(), boxNo(1)
	site(t, s)
	member(t, s, b, start)
	node := must[api.Registration](t)(s.Registration(ctx, b.uuid)).NodeID
	place(t, s, node, "p1", "service", "placed")
	is := func(want api.RegistrationState) {
		t.Helper()
		for where, got := range map[string]api.RegistrationState{
			"nodes":      must[[]api.Node](t)(s.Nodes(ctx))[0].Held,
			"node":       must[api.NodeDetail](t)(s.Node(ctx, node)).Held,
			"placements": must[[]api.PlacementRecord](t)(s.Placements(ctx, api.PlacementFilter{State: api.PlacementAny}))[0].NodeHeld,
			"placement":  must[api.PlacementRecord](t)(s.Placement(ctx, "p1")).NodeHeld,
		} {
			if got != want {
				t.Errorf("%s: held %q, want %q", where, got, want)
			}
		}
	}
	is("")
	must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, b.uuid, lifecycle.Disable))
	is(api.Disabled)
	must[api.RegisterReply](t)(s.Register(ctx, start, nobody, b.request()))
	is(api.Pending)
	must[api.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, node, api.ExpungeRequest{Confirm: b.uuid, Reason: "burnt"}))
	is("")
}

// givesUp sends the final report of an agent that has retired.
func givesUp(t testing.TB, s *Fleet, node string) {
	t.Helper()
	r := report(time.Hour, resource.OutcomeOK)
	r.Trigger = resource.TriggerRetire
	if err := s.KeepReport(t.Context(), start.Add(time.Hour), api.Caller{NodeID: node, Scope: api.ScopeAgent}, r); err != nil {
		t.Fatal(err)
	}
}

// A manually managed node keeps its key until its agent has retired.
func TestRemovalTakesBackWhatPeopleDeclared(t *testing.T) {
	s, ctx := open(t, sqliteURL(t)), t.Context()
	site(t, s)
	for i, handedOver := range []bool{false, true} {
		b := boxNo(i + 1)
		k := member(t, s, b, start)
		node := must[api.Registration](t)(s.Registration(ctx, b.uuid)).NodeID
		linkUp(t, s, node)
		if handedOver {
			must[api.Node](t)(s.HandOver(ctx, start, ada, node))
		}
		for _, e := range []api.Event{lifecycle.GracefulRemove, lifecycle.Resume, lifecycle.GracefulRemove} {
			must[api.Node](t)(s.RaiseNode(ctx, start, ada, node, e))
			s.mustTick(t, start)
			s.mustTick(t, start)
			if got := orders(t, s, node); (got == "retire") != (e == lifecycle.GracefulRemove) {
				t.Fatalf("handed over %v: after %s the pending commands are %q", handedOver, e, got)
			}
			must[api.Caller](t)(s.Authenticate(ctx, start, k.APIKey, ""))
		}
		givesUp(t, s, node)
		_, err := s.Authenticate(ctx, start, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
	}
	healthy(t, s)
}

// Only the removal that asked for it keeps boot records, and an expunge never does.
func TestKeepBootRecords(t *testing.T) {
	s, ctx := open(t, sqliteURL(t)), t.Context()
	site(t, s)
	for i, then := range []api.Event{"", lifecycle.Resume, lifecycle.Expunge} {
		b, want := boxNo(i+1), api.BootDecommissioned
		member(t, s, b, start)
		node := must[api.Registration](t)(s.Registration(ctx, b.uuid)).NodeID
		must[api.Node](t)(s.RemoveNode(ctx, start, ada, node, api.RemoveNodeRequest{KeepBootRecords: true}))
		switch then {
		case lifecycle.Resume:
			must[api.Node](t)(s.RaiseNode(ctx, start, ada, node, then))
			must[api.Node](t)(s.RaiseNode(ctx, start, ada, node, lifecycle.GracefulRemove))
		case lifecycle.Expunge:
			must[api.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, node, api.ExpungeRequest{Confirm: b.uuid, Reason: "stolen"}))
		default:
			want = api.Enrolled
		}
		s.mustTick(t, start)
		st, m := lookAt(t, s, b.uuid)
		if st.NodeState != api.NodeDecommissioned || st.Credential != lifecycle.NoCredential || st.Boots[m.BootRecordIndex(b.mac)].State != want {
			t.Errorf("then %q: %+v", then, st)
		}
		_, err := s.RemoveNode(ctx, start, ada, node, api.RemoveNodeRequest{KeepBootRecords: then != ""})
		wantCode(t, err, api.CodeConflict)
	}
	// A kept record needs no reactivation for a new setup.
	must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, boxNo(1).uuid, lifecycle.FactoryReset))
	member(t, s, boxNo(1), start)
	healthy(t, s)
}
