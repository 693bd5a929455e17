package control_test

import (
	"context"
	"slices"
	"testing"

	"muster.internal"
)

// An order may be told to a poll whose host has just died.
func TestAMissedOrderIsToldAgainAtOnce(t *testing.T) {
	t.Parallel()
	p := newPlace(t, "")
	h := p.host(1)
	tells := func(missed bool) bool {
		q, err := p.c.Arrive(muster.Caller{NodeID: h.node}, muster.LinkPoll{Capability: muster.Capability, Missed: missed})
		p.ok(err)
		defer q.Leave()
		_, tells, err := q.Look(p.Context())
		p.ok(err)
		return tells
	}
	if tells(true) {
		p.Error("there was nothing to miss, and it does not wait")
	}
	p.ok(h.c.LinkProfile(p.Context(), muster.Profile{Profile: []byte("{}")}))
	_, err := p.admin.OrderNode(p.Context(), h.node, muster.OrderRekey)
	p.ok(err)
	if d, err := p.admin.Node(p.Context(), h.node); err != nil || len(d.Orders) != 1 || d.Orders[0].ToldAt != nil {
		p.Fatalf("nobody has asked yet: %+v, %v", d.Orders, err)
	}
	if got := []bool{tells(false), tells(false), tells(true)}; !slices.Equal(got, []bool{true, false, true}) {
		p.Errorf("at first, once heard, once missed: %v", got)
	}
}

// A host that is told no time waits for half a minute, and a restart takes a second.
func TestAPollThatIsCutShortSaysWhenToAskAgain(t *testing.T) {
	t.Parallel()
	p := newPlace(t, "")
	h := p.host(1)
	s := p.c.As(muster.Caller{NodeID: h.node})
	ended, cancel := context.WithCancel(p.Context())
	cancel()
	if a, err := s.LinkNext(ended, muster.LinkPoll{}); err != nil || a.NextSeconds < 1 || a.NextSeconds > 3 {
		p.Errorf("%+v, %v", a, err)
	}
}
