package store

import (
	"testing"
	"time"

	"muster.internal"
	"muster.internal/lifecycle"
	"muster.internal/resource"
)

// A node is held, with what is on it, while its machine is out and may come back.
func TestHeld(t *testing.T) {
	s := open(t, sqliteURL(t))
	ctx, b := t.Context(), boxNo(1)
	site(t, s)
	member(t, s, b, start)
	node := must[muster.Registration](t)(s.Registration(ctx, b.uuid)).NodeID
	place(t, s, node, "p1", "service", "placed")
	is := func(want muster.RegistrationState) {
		t.Helper()
		for where, got := range map[string]muster.RegistrationState{
			"nodes":      must[[]muster.Node](t)(s.Nodes(ctx))[0].Held,
			"node":       must[muster.NodeDetail](t)(s.Node(ctx, node)).Held,
			"placements": must[[]muster.PlacementRecord](t)(s.Placements(ctx, muster.PlacementFilter{State: muster.PlacementAny}))[0].NodeHeld,
			"placement":  must[muster.PlacementRecord](t)(s.Placement(ctx, "p1")).NodeHeld,
		} {
			if got != want {
				t.Errorf("%s: held %q, want %q", where, got, want)
			}
		}
	}
	is("")
	must[muster.Registration](t)(s.RaiseRegistration(ctx, start, ada, b.uuid, lifecycle.Disable))
	is(muster.Disabled)
	must[muster.RegisterReply](t)(s.Register(ctx, start, nobody, b.request()))
	is(muster.Pending)
	must[muster.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, node, muster.Expunge{Confirm: b.uuid, Reason: "burnt"}))
	is("")
}

// givesUp is the last report of a host that was asked to retire.
func givesUp(t testing.TB, s *Store, node string) {
	t.Helper()
	r := report(time.Hour, resource.OutcomeOK)
	r.Trigger = resource.TriggerRetire
	if err := s.KeepReport(t.Context(), start.Add(time.Hour), muster.Caller{NodeID: node, Scope: muster.ScopeAgent}, r); err != nil {
		t.Fatal(err)
	}
}

// The key of a node that people declared lives until its host has given that up.
func TestRemovalTakesBackWhatPeopleDeclared(t *testing.T) {
	s, ctx := open(t, sqliteURL(t)), t.Context()
	site(t, s)
	for i, handedOver := range []bool{false, true} {
		b := boxNo(i + 1)
		k := member(t, s, b, start)
		node := must[muster.Registration](t)(s.Registration(ctx, b.uuid)).NodeID
		linkUp(t, s, node)
		if handedOver {
			must[muster.Node](t)(s.HandOver(ctx, start, ada, node))
		}
		for _, e := range []muster.Event{lifecycle.GracefulRemove, lifecycle.Resume, lifecycle.GracefulRemove} {
			must[muster.Node](t)(s.RaiseNode(ctx, start, ada, node, e))
			s.mustTick(t, start)
			s.mustTick(t, start)
			if got := orders(t, s, node); (got == "retire") != (e == lifecycle.GracefulRemove) {
				t.Fatalf("handed over %v: after %s it is asked for %q", handedOver, e, got)
			}
			must[muster.Caller](t)(s.Authenticate(ctx, start, k.APIKey, ""))
		}
		givesUp(t, s, node)
		_, err := s.Authenticate(ctx, start, k.APIKey, "")
		wantCode(t, err, muster.CodeUnauthenticated)
	}
	healthy(t, s)
}

// Boot records are kept by the very removal that chose so, and by no expunge.
func TestKeepBootRecords(t *testing.T) {
	s, ctx := open(t, sqliteURL(t)), t.Context()
	site(t, s)
	for i, then := range []muster.Event{"", lifecycle.Resume, lifecycle.Expunge} {
		b, want := boxNo(i+1), muster.BootDecommissioned
		member(t, s, b, start)
		node := must[muster.Registration](t)(s.Registration(ctx, b.uuid)).NodeID
		must[muster.Node](t)(s.RemoveNode(ctx, start, ada, node, muster.Removal{KeepBootRecords: true}))
		switch then {
		case lifecycle.Resume:
			must[muster.Node](t)(s.RaiseNode(ctx, start, ada, node, then))
			must[muster.Node](t)(s.RaiseNode(ctx, start, ada, node, lifecycle.GracefulRemove))
		case lifecycle.Expunge:
			must[muster.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, node, muster.Expunge{Confirm: b.uuid, Reason: "stolen"}))
		default:
			want = muster.Enrolled
		}
		s.mustTick(t, start)
		st, m := lookAt(t, s, b.uuid)
		if st.NodeState != muster.NodeDecommissioned || st.Credential != lifecycle.NoCredential || st.Boots[m.boot(b.mac)].State != want {
			t.Errorf("then %q: %+v", then, st)
		}
		_, err := s.RemoveNode(ctx, start, ada, node, muster.Removal{KeepBootRecords: then != ""})
		wantCode(t, err, muster.CodeConflict)
	}
	// What was kept needs no reactivation to be set up anew.
	must[muster.Registration](t)(s.RaiseRegistration(ctx, start, ada, boxNo(1).uuid, lifecycle.FactoryReset))
	member(t, s, boxNo(1), start)
	healthy(t, s)
}
