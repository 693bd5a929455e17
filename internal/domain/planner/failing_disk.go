package planner

import "muster.internal/api/module"

// wouldUseIfHealthy reports whether d is failing, and could otherwise take a placement of m.
func (n *node) wouldUseIfHealthy(d *Disk, m *module.Module) bool {
	return d.Failing && n.diskOffered(d) && module.Selects(m.Place.WhereDisk, d.Labels)
}

// noDiskReason returns the reason why a node has no disk for m, and adds that it has a failing
// one. It names no disk, because equal reasons are counted together.
func (n *node) noDiskReason(m *module.Module, reason string) string {
	for i := range n.in.Disks {
		if n.wouldUseIfHealthy(&n.in.Disks[i], m) {
			return reason + " (a failing disk does not count)"
		}
	}
	return reason
}
