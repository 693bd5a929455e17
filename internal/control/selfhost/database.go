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
	"muster.internal/internal/domain/blueprint"
)

// mayBeDatabase reports whether module m declares a database on the port to which this musterd connects. If
// musterd connects through a UNIX socket, any port matches.
func (p *layout) mayBeDatabase(m *module.Module) bool {
	return m.Database != nil && (!p.servers.Primary.IsValid() || int(p.servers.Primary.Port()) == m.Database.Port)
}

// findDatabaseModule returns the name of the module that declares a database and is placed on one
// of the servers of musterd's database, or "". It is enough that one version of the module in the target
// blueprint declares the database, so the module is recognized as soon as the rollout of that version begins.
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

// isServer reports whether n is the database's primary, or another database server that this musterd
// connects to.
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

// databaseModules returns the module that runs the database, followed by the replicated or pinned modules on
// which it depends, directly or not. Of each module it returns the newest version in the target blueprint, but
// the dependencies of all its versions count.
func (p *layout) databaseModules() (all []*module.Module) {
	queue := []string{p.database}
	for len(queue) > 0 {
		name := queue[0]
		queue = queue[1:]
		var newest *module.Module
		var needs []string
		for i := range p.target.Modules {
			if m := &p.target.Modules[i]; m.Name == name {
				needs = append(needs, m.After...)
				if newest == nil || m.Version > newest.Version {
					newest = m
				}
			}
		}
		if newest == nil || slices.Contains(all, newest) {
			continue
		}
		isReplicatedOrPinned := newest.Place.Replicas+len(newest.Place.Pinned) > 0
		if name == p.database || isReplicatedOrPinned {
			all = append(all, newest)
			queue = append(queue, needs...)
		}
	}
	return all
}

// placementsNeeded returns how many placements of m must remain for the database to work. m is one of
// databaseModules.
func (p *layout) placementsNeeded(m *module.Module) int {
	if m.Name == p.database {
		return max(1, m.Minimum())
	}
	// A dependency may be what elects the database's primary, as etcd is. It then needs a majority of its
	// placements, whatever its declared minimum.
	return max(m.Minimum(), m.Copies()/2+1)
}

// A Protection says whether muster has recognized the module that runs musterd's own database. Only then
// can Guard refuse the changes to that module that would take the database down.
type Protection struct {
	Module string // the protected module, or ""
	// Node is set if no module is protected, although the database runs on a node that has placements. It is
	// that node's hostname or ID.
	Node string
	Port int // the database port that a module must declare to be protected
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

// databaseReason says why musterd's database cannot do without the node of machine m, or without one of
// the node's disks if diskID is set. It returns "" if the database would survive. wayOfLeaving is the
// way in which the node or disk would leave.
func databaseReason(t *store.Tx, p *layout, m *store.Machine, diskID string, wayOfLeaving departure) (string, error) {
	modules := p.databaseModules()
	if diskID == "" && (len(modules) == 0 || modules[0].Place.Replicas < 2) {
		// The database has no replicated module, so its primary cannot move. If the node is being disabled,
		// ignore the address that its agent reports. Otherwise a node could avoid being disabled by falsely
		// reporting the primary's address.
		addresses, err := nodeAddresses(t, p.target, m, wayOfLeaving != isDisabled)
		if err != nil {
			return "", err
		}
		if p.isPrimary(m.Node.ID, addresses...) {
			return "it runs the control plane's database; move the database to another machine first", nil
		}
	}
	for _, needed := range modules {
		left, err := p.countServingElsewhere(t, needed.Name, m.Node.ID)
		if err != nil {
			return "", err
		}
		movesFirst := wayOfLeaving == leavesGracefully && needed.Place.Replicas > 1
		if movesFirst || !p.runsOn(needed.Name, m.Node.ID, diskID) {
			continue
		}
		if least := p.placementsNeeded(needed); left < least {
			return fmt.Sprintf("the control plane's database needs %s of module %s, and only %d would be left; "+
				"add a node, and wait until muster module placements --module %[2]s shows a replacement",
				api.Count(least, "placement"), needed.Name, left), nil
		}
	}
	return "", nil
}

// runsOn reports whether the named module runs on a node, and on the given disk unless diskID is empty. A
// placement that is still in the state PlacementReserved counts only if its node is the database's primary.
func (p *layout) runsOn(moduleName, nodeID, diskID string) (runs bool) {
	p.eachPlacement(moduleNamed(moduleName), func(n *api.BlueprintNode, pl *api.BlueprintPlacement) {
		if n.ID != nodeID || diskID != "" && pl.Disk != diskID {
			return
		}
		if pl.State != api.PlacementReserved || p.isPrimary(n.ID, n.Address) {
			runs = true
		}
	})
	return runs
}

// countServingElsewhere returns the number of working placements of the named module on other nodes than nodeID.
func (p *layout) countServingElsewhere(t *store.Tx, moduleName, nodeID string) (count int, err error) {
	p.eachPlacement(moduleNamed(moduleName), func(n *api.BlueprintNode, pl *api.BlueprintPlacement) {
		if err != nil {
			return // an earlier query has failed
		}
		if n.ID == nodeID || pl.State == api.PlacementReserved {
			return
		}
		var serves bool
		serves, err = stillServes(t, n.ID, pl.Disk)
		if serves {
			count++
		}
	})
	return count, err
}

// stillServes reports whether a placement on this node and disk is working. It reads the current records,
// because the blueprint may not reflect a node or disk that was removed a moment ago.
func stillServes(t *store.Tx, nodeID, diskID string) (bool, error) {
	n, err := store.FindNodeByID(t, nodeID)
	if err != nil {
		return false, err
	}
	if n.Held != "" {
		return false, nil // the node's registration is not approved
	}
	disks, err := store.FindDisks(t, nodeID, nil)
	if err != nil {
		return false, err
	}
	diskIsGone := slices.ContainsFunc(disks, func(d *store.Disk) bool {
		return d.ID == diskID && (d.Policy == api.DiskPolicyExpunged || d.MissingSince != nil)
	})
	if diskIsGone {
		return false, nil
	}
	return isConnected(t, n)
}

func isConnected(t *store.Tx, n api.Node) (_ bool, err error) {
	if n.Link, err = store.FindLink(t, n.ID); err != nil {
		return false, err
	}
	if t.Store.Self.FillLink != nil {
		t.Store.Self.FillLink(&n)
	}
	return n.Link != nil && n.Link.Linked, nil
}

// nodeAddresses returns the addresses at which muster has seen m's node. If includeReported is set, it adds
// the address that the node's agent reports, which the node could have made up.
func nodeAddresses(t *store.Tx, target *api.Blueprint, m *store.Machine, includeReported bool) ([]string, error) {
	all := []string{m.Registration.SourceAddress}
	for _, r := range m.BootRecords {
		record, err := store.PublicBootRecord(t, r)
		if err != nil {
			return nil, err
		}
		all = append(all, record.AssignedAddress())
	}
	if !includeReported {
		return all, nil
	}
	if n := blueprint.FindNode(target, m.Node.ID); n != nil {
		all = append(all, n.Address)
	}
	var document string
	var profile api.Profile
	// Read the stored copy of the profile in which the agent describes its machine.
	found, err := t.Get(store.MirrorQuery, []any{m.Node.ID, store.ProfileMirror}, new(int64), new([]byte), &document)
	if found {
		_ = json.Unmarshal([]byte(document), &profile) // cannot fail, because musterd encoded the document
	}
	return append(all, profile.Facts["address"]), err
}
