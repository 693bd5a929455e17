package store

import (
	"testing"

	"muster.internal"
	"muster.internal/lifecycle"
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
