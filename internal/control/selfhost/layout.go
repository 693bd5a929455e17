package selfhost

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/store"
)

var nodesByBootQuery = db.Define("links/by-boot", `
SELECT l.node_id, r.source
FROM node_links l
JOIN nodes n ON n.node_id = l.node_id
JOIN registrations r ON r.server_uuid = n.server_uuid
WHERE l.boot_id = $1 AND n.state <> 'decommissioned' AND n.policy <> 'expunged'`)

// findOwnNode returns the ID of the node on which this process runs, or "". The result certain is true if
// that node's agent reports this kernel's boot ID. If no agent does, findOwnNode falls back to the node that
// was recorded for this replica before the machine last booted.
func findOwnNode(self store.Self, from db.Querier) (id string, certain bool, err error) {
	if self.BootID == "" {
		return "", false, nil
	}
	type match struct{ NodeID, Source string }
	matches, err := db.Select[match](from, nodesByBootQuery, self.BootID)
	if err != nil {
		return "", false, err
	}
	if len(matches) > 1 {
		// Any node can claim a boot ID, but not the address from which it enrolled, so keep the nodes that
		// enrolled from this machine. If that does not leave exactly one, the agents share a kernel, as
		// containers do, and none of them is this machine.
		matches = slices.DeleteFunc(matches, func(m match) bool { return !db.IsOwnAddress(parseAddress(m.Source)) })
		if len(matches) != 1 {
			return "", false, nil
		}
	}
	if len(matches) == 1 {
		return matches[0].NodeID, true, nil
	}
	// The list of nodes that have the master key records which replica ran on each of them.
	holders, err := store.FindKeyHolders(from)
	if i := slices.IndexFunc(holders, func(h store.KeyHolder) bool { return h.ReplicaID == self.ReplicaID }); i >= 0 {
		id = holders[i].NodeID
	}
	return id, false, err
}

// A layout says where the replicas of musterd and their database run.
type layout struct {
	ownNode  string   // the node on which this replica runs, or ""
	certain  bool     // the agent of ownNode reports this kernel's boot ID, so ownNode is not just an earlier record
	replicas []string // the node of each running replica; "" for a replica outside the fleet
	servers  db.Servers
	target   *api.Blueprint // never nil
	database string         // the module that runs the database, or ""
}

// findLayout returns where musterd's replicas and their database run, according to the current target
// blueprint.
func findLayout(s *store.Store, from db.Querier, now time.Time) (layout, error) {
	_, target, err := s.FindTargetBlueprint(from)
	if err != nil {
		return layout{}, err
	}
	return findLayoutUnder(s, from, now, target)
}

// findLayoutUnder returns where musterd's replicas and their database run, according to the given
// blueprint, which may be nil.
func findLayoutUnder(s *store.Store, from db.Querier, now time.Time, target *api.Blueprint) (p layout, err error) {
	if p.ownNode, p.certain, err = findOwnNode(s.Self, from); err != nil {
		return p, err
	}
	if target == nil {
		target = new(api.Blueprint)
	}
	p.target = target
	p.servers = s.Servers()
	p.replicas = []string{p.ownNode}
	if !s.Shared() {
		return p, nil // with SQLite there is one replica, and no module runs the database
	}
	all, err := replicas.FindReplicas(from, now)
	for _, r := range all {
		if r.Status == api.ReplicaRunning && r.ID != s.Self.ReplicaID {
			p.replicas = append(p.replicas, r.NodeID)
		}
	}
	p.database = p.findDatabaseModule()
	return p, err
}

// readLayout returns the current layout, for a caller that has no transaction.
func (s *Service) readLayout(ctx context.Context, now time.Time) (layout, error) {
	return db.Load(ctx, s.Read, "finding the control plane's nodes", func(r *db.ReadTx) (layout, error) {
		return findLayout(s.Store, r, now)
	})
}

// eachPlacement calls visit for each placement in the blueprint that is part of its node's declaration, and
// for whose module version the function match returns true.
func (p *layout) eachPlacement(match func(*module.Module) bool, visit func(*api.BlueprintNode, *api.BlueprintPlacement)) {
	for i := range p.target.Modules {
		m := &p.target.Modules[i]
		if !match(m) {
			continue
		}
		for k := range p.target.Nodes {
			n := &p.target.Nodes[k]
			for at := range n.Placements {
				if pl := &n.Placements[at]; pl.Module == m.Name && pl.Version == m.Version && pl.Declared() {
					visit(n, pl)
				}
			}
		}
	}
}

func anyModule(*module.Module) bool { return true }

// moduleNamed returns a filter for eachPlacement that matches every version of one module.
func moduleNamed(name string) func(*module.Module) bool {
	return func(m *module.Module) bool { return m.Name == name }
}

// parseAddress returns the IP address in text, which may have a port. The result is invalid if text is not
// an address.
func parseAddress(text string) netip.Addr {
	a, err := netip.ParseAddr(text)
	if err != nil {
		withPort, _ := netip.ParseAddrPort(text)
		a = withPort.Addr()
	}
	return a.Unmap()
}
