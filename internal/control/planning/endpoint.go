package planning

import (
	"cmp"
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// NodeEndpoints returns the address, state and modules of each node in the fleet that matches selector.
// An empty selector matches all nodes.
func (s *Service) NodeEndpoints(ctx context.Context, selector string) ([]api.NodeEndpoint, error) {
	selected, err := s.selectNodes(ctx, selector)
	if err != nil {
		return nil, err
	}
	power, err := db.Load(ctx, s.Read, "reading power states", func(r *db.ReadTx) (map[string]api.MachinePower, error) {
		return store.FindPowerStates(r, s.Now())
	})
	if err != nil {
		return nil, err
	}
	p := s.loop
	p.reading.Lock()
	defer p.reading.Unlock()
	state, err := p.reader.ReadAll(ctx, s.Now())
	if err != nil {
		return nil, err
	}
	addresses := ResolveAddresses(state.Nodes, state.Blueprint, state.AddressSources)
	modules := placedModules(state.Blueprint)
	var all []api.NodeEndpoint
	for i := range state.Nodes {
		n := state.Nodes[i].Node
		isSelected := selected == nil || selected[n.ID]
		if !isSelected || hasLeftFleet(&n) {
			continue
		}
		s.MarkConnected(&n)
		n.ApplyPower(power[n.ServerUUID])
		// ResolveAddresses ignores the address reserved for a node if it is a loopback address, as in
		// "muster dev", because other nodes cannot reach it. A tool on the same host can reach it. Any
		// other reserved address that was ignored is one that the node lacks, and that another host may have.
		address := cmp.Or(addresses[i].Addr, state.Nodes[i].loopbackAddress())
		all = append(all, api.NodeEndpoint{
			ID:        n.ID,
			Hostname:  n.Hostname,
			Serial:    n.Serial,
			Address:   address,
			State:     n.State,
			Policy:    n.Policy,
			Held:      n.Held,
			Connected: n.Link != nil && n.Link.Linked,
			Labels:    n.Labels,
			Modules:   modules[n.ID],
		})
	}
	return all, nil
}

// placedModules returns the sorted names of the modules on each node of b, by node ID. b may be nil.
func placedModules(b *api.Blueprint) map[string][]string {
	if b == nil {
		return nil
	}
	byNode := make(map[string][]string, len(b.Nodes))
	for i := range b.Nodes {
		var names []string
		for k := range b.Nodes[i].Placements {
			if p := &b.Nodes[i].Placements[k]; p.Declared() {
				names = append(names, p.Module)
			}
		}
		slices.Sort(names)
		byNode[b.Nodes[i].ID] = slices.Compact(names)
	}
	return byNode
}

// selectNodes reports, by node ID, whether each node matches selector. It returns nil if the selector
// is empty.
func (s *Service) selectNodes(ctx context.Context, selector string) (map[string]bool, error) {
	return db.Load(ctx, s.Read, "selecting nodes", func(r *db.ReadTx) (map[string]bool, error) {
		return store.SelectNodes(r, selector)
	})
}
