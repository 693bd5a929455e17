package module

import (
	"cmp"
	"slices"
)

// DefaultBatch is the share of a module's placements that may be down for a change, unless they
// go one at a time.
const DefaultBatch Amount = "10%"

// A Pace is how many placements of a module may be down for a change, with the defaults filled in.
type Pace struct {
	// Minimum is the number of placements that must stay available.
	Minimum int
	// Batch is how many placements may be changed and not yet verified.
	Batch Amount
	// Reason says why the defaults allow only one at a time, as in "it holds data". It is empty
	// if they allow more, or if the module is too small for more.
	Reason string
}

// Pace decides the defaults of place.minimum and rollout.batch. They spare the same number of
// replicas, so that the minimum has room for a batch. Setting one does not change the other.
func (m *Module) Pace() Pace {
	var p Pace
	spare := Amount("1")
	if m.Copies() == 0 || DefaultBatch.Of(m.Copies()) > 1 {
		if p.Reason = m.statefulReason(); p.Reason == "" {
			spare = DefaultBatch
		}
	}
	p.Batch = cmp.Or(m.Rollout.Batch, spare)
	if m.Place.Minimum != nil {
		p.Minimum = *m.Place.Minimum
	} else if m.Place.Replicas > 0 {
		p.Minimum = m.Place.Replicas - spare.Of(m.Place.Replicas)
	}
	return p
}

// Minimum returns the number of placements that must stay available.
func (m *Module) Minimum() int { return m.Pace().Minimum }

// statefulReason returns why the placements of m may not be interchangeable, or "". A cluster can
// lose its data or its quorum with any two members, however many it has.
func (m *Module) statefulReason() string {
	switch commands := m.Commands(); {
	case m.Guest() != nil:
		return "it runs virtual machines"
	case m.HoldsData() || m.Database != nil:
		return "it holds data"
	case m.IsExclusive():
		return "it is exclusive"
	case m.Place.ControlPlane:
		return "it runs the control plane"
	case commands.OKToStop != nil:
		return "it has an ok_to_stop command"
	case m.Copies() == 0: // a list of peers on every node is configuration, such as a hosts file
	case commands.Forget != nil || slices.ContainsFunc(m.Names(), m.isPeerList):
		return "its placements know each other"
	}
	return ""
}

func (m *Module) isPeerList(variable string) bool {
	of, _, isList := SplitListName(variable)
	return isList && (of == Peers || of == m.Name)
}
