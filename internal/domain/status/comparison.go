package status

import (
	"cmp"

	"muster.internal/api"
)

// checkComparison lists a machine that differs from others of its model.
func (f *fleetFacts) checkComparison(l *itemList, s *server, v *api.MachineView) {
	c := f.Comparisons[v.ServerUUID]
	if c.Message == "" || s.identity.State == api.MachineConflict {
		return
	}
	ref := Argument(v, cmp.Or(s.node.Hostname, s.registration.Serial))
	about := newSubject("machine "+v.Name, api.RefMachine, v.ID)
	if inFleet(v) {
		about = newSubject("node "+ref, api.RefNode, v.NodeID)
	}
	l.add(api.AttentionHardwareDiffers, about, c.Message, "machine compare "+ref)
}

// CountComparisons counts the machines by api.ComparisonVerdict.
func (s *Snapshot) CountComparisons() map[string]int {
	n := map[string]int{}
	for _, c := range s.facts.Comparisons {
		n[string(c.Verdict)]++
	}
	return n
}
