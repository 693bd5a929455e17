package blueprint

import "muster.internal/api"

// RunningExclusive returns the name of a placement on the node that must not run twice and
// is not confirmed to have stopped, or "".
func RunningExclusive(b *api.Blueprint, nodeID string) string {
	exclusive := map[key]bool{}
	for i := range b.Modules {
		m := &b.Modules[i]
		exclusive[key{m.Name, m.Version}] = m.IsExclusive()
	}
	for i := range b.Nodes {
		if b.Nodes[i].ID != nodeID {
			continue
		}
		for _, p := range b.Nodes[i].Placements {
			if p.Since > 0 && !p.Ready && exclusive[key{p.Module, p.Version}] {
				return p.Name
			}
		}
	}
	return ""
}
