package status

import "muster.internal/api"

// checkComparison adds an item to l, the list of things that need an operator's attention, if the
// machine's hardware differs from that of other machines of its model.
func (f *fleetFacts) checkComparison(l *itemList, s *server, v *api.MachineView) {
	c := f.Comparisons[v.ServerUUID]
	if c.Message == "" || s.identity.State == api.MachineConflict {
		return
	}
	about, name := hardwareSubject(s, v)
	l.add(api.AttentionHardwareDiffers, about, c.Message, "machine compare "+name)
}

// CountComparisons counts the machines by the result (an api.ComparisonVerdict) of comparing their
// hardware with that of other machines of their model.
func (s *Snapshot) CountComparisons() map[string]int {
	n := map[string]int{}
	for _, c := range s.facts.Comparisons {
		n[string(c.Verdict)]++
	}
	return n
}
