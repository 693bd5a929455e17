package planner

import "muster.internal/api/module"

// wouldUseIfHealthy reports whether d is failing, and could otherwise take a placement of m.
func (n *node) wouldUseIfHealthy(d *Disk, m *module.Module) bool {
	return d.Failing && n.diskOffered(d) && module.Selects(m.Place.WhereDisk, d.Labels)
}
