package selfhost

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// mayBeDatabase reports whether m declares a database that this replica's connections can reach.
// A UNIX socket has no port to compare.
func (p *layout) mayBeDatabase(m *module.Module) bool {
	return m.Database != nil && (!p.servers.Primary.IsValid() || int(p.servers.Primary.Port()) == m.Database.Port)
}

// findDatabaseModule returns the name of the module that declares a database and is placed on one
// of the database's servers, or "". A declaration counts as soon as its rollout begins.
func (p *layout) findDatabaseModule() (name string) {
	declaring := map[string]bool{}
	for i := range p.target.Modules {
		if m := &p.target.Modules[i]; p.mayBeDatabase(m) {
			declaring[m.Name] = true
		}
	}
	declares := func(m *module.Module) bool { return declaring[m.Name] }
	p.eachPlacement(declares, func(n *api.BlueprintNode, pl *api.BlueprintPlacement) {
		if p.isServer(n) {
			name = pl.Module
		}
	})
	return name
}

// isServer reports whether n is the database's primary, or another host that this replica connects to.
func (p *layout) isServer(n *api.BlueprintNode) bool {
	return p.isPrimary(n.ID, n.Address) || slices.Contains(p.servers.Hosts, n.Address)
}

// isPrimary reports whether the database's writes go to the node with these addresses.
func (p *layout) isPrimary(nodeID string, addresses ...string) bool {
	if p.servers.Local && p.ownNode != "" {
		return nodeID == p.ownNode
	}
	primary := p.servers.Primary.Addr()
	return primary.IsGlobalUnicast() && slices.ContainsFunc(addresses, func(text string) bool { return parseAddress(text) == primary.Unmap() })
}

// databaseModules returns the newest placed version of the database's module, followed by those
// of the replicated or pinned modules that any placed version needs.
func (p *layout) databaseModules() (all []*module.Module) {
	for names := []string{p.database}; len(names) > 0; names = names[1:] {
		var newest *module.Module
		var needs []string
		for i := range p.target.Modules {
			if m := &p.target.Modules[i]; m.Name == names[0] {
				needs = append(needs, m.After...)
				if newest == nil || m.Version > newest.Version {
					newest = m
				}
			}
		}
		if newest != nil && !slices.Contains(all, newest) && (len(all) == 0 || newest.Place.Replicas+len(newest.Place.Pinned) > 0) {
			all, names = append(all, newest), append(names, needs...)
		}
	}
	return all
}

// placementsNeeded returns how many placements of one of its modules the database cannot do without.
func (p *layout) placementsNeeded(m *module.Module) int {
	if m.Name == p.database {
		return max(1, m.Minimum())
	}
	// It may elect the primary, as etcd does, and then needs a majority whatever its minimum says.
	return max(m.Minimum(), m.Copies()/2+1)
}

// A Protection says whether Guard recognizes the database's module.
type Protection struct {
	Module string // the protected module, or ""
	// Node is set if Module is not, although a server of the database is a node that runs modules.
	// It is that node's hostname or ID.
	Node string
	Port int // that the module must declare
}

// DatabaseProtection reports which module runs the database. The result is zero for SQLite.
func (s *Service) DatabaseProtection(ctx context.Context, now time.Time) (Protection, error) {
	if !s.Shared() {
		return Protection{}, nil
	}
	p, err := s.readLayout(ctx, now)
	if err != nil {
		return Protection{}, err
	}
	return p.protection(), nil
}

func (p *layout) protection() Protection {
	found := Protection{Module: p.database, Port: cmp.Or(int(p.servers.Primary.Port()), db.DefaultPort)}
	p.eachPlacement(anyModule, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) {
		if p.database == "" && p.isServer(n) {
			found.Node = cmp.Or(found.Node, n.Hostname, n.ID)
		}
	})
	return found
}

// databaseReason says why the database cannot do without m's node, or without one of its disks if
// diskID is set. It returns "" if it can.
func databaseReason(t *store.Tx, p *layout, m *store.Machine, diskID string, how departure) (string, error) {
	modules := p.databaseModules()
	if diskID == "" && (len(modules) == 0 || modules[0].Place.Replicas < 2) {
		// A node must not escape being disabled by claiming the database's address.
		addresses, err := nodeAddresses(t, m, how != isDisabled)
		if err != nil || p.isPrimary(m.Node.ID, addresses...) {
			return "it runs the control plane's database; move the database to another machine first", err
		}
	}
	for _, needed := range modules {
		var here bool
		left := 0
		var err error
		p.eachPlacement(func(o *module.Module) bool { return o.Name == needed.Name }, func(n *api.BlueprintNode, pl *api.BlueprintPlacement) {
			if n.ID == m.Node.ID {
				here = here || (diskID == "" || pl.Disk == diskID) && (pl.State != api.PlacementReserved || p.isPrimary(n.ID, n.Address))
			} else if pl.State != api.PlacementReserved && err == nil {
				var serves bool
				if serves, err = stillServes(t, n.ID, pl.Disk); serves {
					left++
				}
			}
		})
		if err != nil {
			return "", err
		}
		if !here || how == leavesGracefully && needed.Place.Replicas > 1 {
			continue
		}
		if least := p.placementsNeeded(needed); left < least {
			return fmt.Sprintf("the control plane's database needs %s of module %s, and only %d would be left; add a node, and wait until muster module placements --module %[2]s shows a replacement",
				api.Count(least, "placement"), needed.Name, left), nil
		}
	}
	return "", nil
}

// stillServes reports whether a placement on this node and disk can be counted on. The blueprint
// does not say so, because it lags behind the removal just before this one.
func stillServes(t *store.Tx, nodeID, diskID string) (bool, error) {
	n, err := store.FindNodeByID(t, nodeID)
	if err != nil || n.Held != "" {
		return false, err
	}
	disks, err := store.FindDisks(t, nodeID, nil)
	if err != nil || slices.ContainsFunc(disks, func(d *store.Disk) bool {
		return d.ID == diskID && (d.Policy == api.DiskPolicyExpunged || d.MissingSince != nil)
	}) {
		return false, err
	}
	return isConnected(t, n)
}

func isConnected(t *store.Tx, n api.Node) (_ bool, err error) {
	if n.Link, err = store.FindLink(t, n.ID); err == nil && t.Store.Self.FillLink != nil {
		t.Store.Self.FillLink(&n)
	}
	return n.Link != nil && n.Link.Linked, err
}

// nodeAddresses returns the addresses at which m's node was seen, and with claimed, the one that its
// agent reports.
func nodeAddresses(t *store.Tx, m *store.Machine, claimed bool) ([]string, error) {
	all := []string{m.Registration.SourceAddress}
	for _, r := range m.BootRecords {
		all = append(all, r.Address)
	}
	if !claimed {
		return all, nil
	}
	var document string
	var profile api.Profile
	found, err := t.Get(store.MirrorQuery, []any{m.Node.ID, store.ProfileMirror}, new(int64), new([]byte), &document)
	if found {
		_ = json.Unmarshal([]byte(document), &profile) // it was stored as JSON
	}
	return append(all, profile.Facts["address"]), err
}
