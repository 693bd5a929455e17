package module

import (
	"cmp"
	"slices"
)

// DefaultBatch is the default share of a stateless module's placements that may be down for a
// change. The placements of a stateful module are changed one at a time by default.
const DefaultBatch Amount = "10%"

// A Pace is how many placements of a module may be down for a change, with the defaults filled in.
type Pace struct {
	// Minimum is the number of placements that must stay available.
	Minimum int
	// Batch is how many placements at a time may have been changed without having proved healthy since.
	Batch Amount
	// Reason says why the defaults allow only one placement to be down at a time, as in "it holds
	// data". It is empty if DefaultBatch applies, or would amount to one placement anyway.
	Reason string
}

// Pace returns place.minimum and rollout.batch with their defaults filled in. The default minimum
// is the number of replicas minus the default batch, so that a whole batch can be down. Setting one
// of the two fields does not change the default of the other.
func (m *Module) Pace() Pace {
	var p Pace
	batch := Amount("1") // the default batch, which also determines the default minimum
	isOnEachNodeOrDisk := m.Copies() == 0
	if isOnEachNodeOrDisk || DefaultBatch.Of(m.Copies()) > 1 {
		p.Reason = m.statefulReason()
		if p.Reason == "" {
			batch = DefaultBatch
		}
	}
	p.Batch = cmp.Or(m.Rollout.Batch, batch)
	if m.Place.Minimum != nil {
		p.Minimum = *m.Place.Minimum
	} else if m.Place.Replicas > 0 {
		p.Minimum = m.Place.Replicas - batch.Of(m.Place.Replicas)
	}
	return p
}

// Minimum returns the number of placements that must stay available.
func (m *Module) Minimum() int { return m.Pace().Minimum }

// statefulReason returns why the placements of m should be changed one at a time, or "" if several
// may be down at once. The number of placements plays no part, because even a large cluster can
// lose its data or its quorum when two members are down.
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
	case m.Copies() == 0:
		// Skip the next case for an each_node or each_disk module. If such a module lists its own
		// placements, it is assumed to write configuration, such as a hosts file, not to form a cluster.
	case commands.Forget != nil || slices.ContainsFunc(m.Names(), m.isPeerList):
		return "its placements know each other"
	}
	return ""
}

// IsCluster reports whether the placements of m work together: they list each other, or several of them
// hold data.
func (m *Module) IsCluster() bool {
	sharesData := m.Copies() > 1 && (m.HoldsData() || m.Database != nil)
	return sharesData || slices.ContainsFunc(m.Names(), m.isPeerList)
}

// isPeerList reports whether a template variable lists the placements of m itself.
func (m *Module) isPeerList(variable string) bool {
	group, _, isList := SplitListName(variable)
	return isList && (group == Peers || group == m.Name)
}
