package sim

import (
	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/host/agent"
)

// SharedCopy implements agent.Link. It returns the version of the node's copy of the DNS zone or the
// overlay's peer list, whichever the name selects.
func (l *Session) SharedCopy(name string) api.SharedVersion { return l.node.Shared[name].SharedVersion }

// UpdateShared implements agent.Link. It applies u to the node's copy of the DNS zone or the overlay's
// peer list.
func (l *Session) UpdateShared(u api.SharedUpdate) error {
	next, err := l.node.Shared[u.Name].Apply(u)
	if l.node.Shared == nil {
		l.node.Shared = map[string]shared.Set{}
	}
	l.node.Shared[u.Name] = next
	return err
}

// ApplyShared implements agent.Link.
func (l *Session) ApplyShared(d *resource.Declaration, name string) error {
	return agent.ApplyShared(agent.Work{Declaration: d, Names: l.templateValues(d)}, name, l.node.Resources, l.node.Resources)
}
