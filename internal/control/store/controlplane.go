package store

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"path"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// The control plane must not remove itself. The checks in this file rest on what runs now, so a
// dead node, which runs nothing, can always be removed.

var nodesByBootQuery = db.Define("links/by-boot", `
SELECT l.node_id, r.source FROM node_links l JOIN nodes n ON n.node_id = l.node_id JOIN registrations r ON r.server_uuid = n.server_uuid
WHERE l.boot_id = $1 AND n.state <> 'decommissioned' AND n.policy <> 'expunged'`)

// Self identifies the musterd that has opened a store. It is zero for commands and simulations.
type Self struct {
	ReplicaID string
	BootID    string     // the kernel's, which the machine's agent reports too
	FillLink  LinkFiller // may be nil
}

// findOwnNode returns the ID of the node on which this process runs, or "". It is certain if that
// node's agent reports this kernel's boot ID. Otherwise the agent did so before the last boot.
func (s *Store) findOwnNode(from db.Querier) (id string, certain bool, err error) {
	if s.Self.BootID == "" {
		return "", false, nil
	}
	type match struct{ nodeID, source string }
	var matches []match
	if err := from.Each(nodesByBootQuery, []any{s.Self.BootID}, func(scan func(...any) error) error {
		var m match
		err := scan(&m.nodeID, &m.source)
		matches = append(matches, m)
		return err
	}); err != nil {
		return "", false, err
	}
	if len(matches) > 1 {
		// Any node can claim a boot ID, but not the address from which it enrolled. If that does not
		// decide, the agents share a kernel, and are not machines of their own.
		matches = slices.DeleteFunc(matches, func(m match) bool { return !db.IsOwnAddress(ParseAddress(m.source)) })
		if len(matches) != 1 {
			return "", false, nil
		}
	}
	if len(matches) == 1 {
		return matches[0].nodeID, true, nil
	}
	holders, err := FindKeyHolders(from)
	if i := slices.IndexFunc(holders, func(h KeyHolder) bool { return h.ReplicaID == s.Self.ReplicaID }); i >= 0 {
		id = holders[i].NodeID
	}
	return id, false, err
}

// A controlPlane says where the replicas and their database run.
type controlPlane struct {
	ownNode  string
	certain  bool     // see findOwnNode
	replicas []string // the node of each running replica, or "" if it is on none
	servers  db.Servers
	target   *api.Blueprint // never nil
	database string         // the module that runs PostgreSQL, or ""
}

func (s *Store) findControlPlane(from db.Querier, now time.Time) (p controlPlane, err error) {
	if p.ownNode, p.certain, err = s.findOwnNode(from); err != nil {
		return p, err
	}
	p.replicas, p.servers = []string{p.ownNode}, s.Servers()
	if s.Shared() {
		all, err := findReplicas(from, now)
		if err != nil {
			return p, err
		}
		for _, r := range all {
			if r.Status == api.ReplicaRunning && r.ID != s.Self.ReplicaID {
				p.replicas = append(p.replicas, r.NodeID)
			}
		}
	}
	if _, p.target, err = s.FindTargetBlueprint(from); p.target == nil {
		p.target = new(api.Blueprint)
	}
	if s.Shared() && (!p.servers.Primary.IsValid() || p.servers.Primary.Port() == db.DefaultPort) {
		p.eachPlacement(runsPostgreSQL, func(n *api.BlueprintNode, pl *api.BlueprintPlacement) {
			if p.isPrimary(n.ID, n.Address) || slices.Contains(p.servers.Hosts, n.Address) {
				p.database = pl.Module
			}
		})
	}
	return p, err
}

// eachPlacement visits the declared placements of the module versions that match.
func (p *controlPlane) eachPlacement(match func(*module.Module) bool, visit func(*api.BlueprintNode, *api.BlueprintPlacement)) {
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

func runsPostgreSQL(m *module.Module) bool { return runsAny(m, "patroni", "postgres", "postgresql") }

// runsAny reports whether m has a service or a container image with one of these names.
func runsAny(m *module.Module, names ...string) bool {
	return slices.ContainsFunc(m.Resources, func(r resource.Resource) bool {
		name := ""
		if r.Service != nil {
			name = r.Service.Name
		} else if r.Container != nil {
			name = path.Base(r.Container.Image)
		}
		if end := strings.IndexAny(name, ".@:"); end >= 0 {
			name = name[:end]
		}
		return slices.Contains(names, name)
	})
}

// placementsNeeded returns how many placements of one of its modules the database cannot do without.
func placementsNeeded(m *module.Module) int {
	if runsAny(m, "etcd") { // it needs a majority, whatever its minimum says
		return max(m.Minimum(), (m.Place.Replicas+len(m.Place.Pinned))/2+1)
	}
	return max(1, m.Minimum())
}

func runsReplicas(m *module.Module) bool { return m.Place.ControlPlane }

func (p *controlPlane) runsReplica(nodeID string) bool { return slices.Contains(p.replicas, nodeID) }

func (p *controlPlane) hasPlacedReplica(nodeID string) (has bool) {
	p.eachPlacement(runsReplicas, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) { has = has || n.ID == nodeID })
	return has
}

// isPrimary reports whether the database's writes go to the node with these addresses.
func (p *controlPlane) isPrimary(nodeID string, addresses ...string) bool {
	if p.servers.Local && p.ownNode != "" {
		return nodeID == p.ownNode
	}
	primary := p.servers.Primary.Addr()
	return primary.IsGlobalUnicast() && slices.ContainsFunc(addresses, func(text string) bool { return ParseAddress(text) == primary.Unmap() })
}

// ParseAddress returns the IP address in text, which may have a port. It is invalid if there is none.
func ParseAddress(text string) netip.Addr {
	a, err := netip.ParseAddr(text)
	if err != nil {
		withPort, _ := netip.ParseAddrPort(text)
		a = withPort.Addr()
	}
	return a.Unmap()
}

// databaseModules returns the newest placed version of the database's module, followed by those
// of the replicated or pinned modules that any placed version needs.
func (p *controlPlane) databaseModules() (all []*module.Module) {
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

// DatabaseHosts returns the addresses at which a replicated module runs this database, or nil if none
// does. A server that is leaving is listed until it has stopped and is not the primary.
func (s *Store) DatabaseHosts(ctx context.Context, now time.Time) ([]string, error) {
	var p controlPlane
	if err := s.Read(ctx, "finding the database's nodes", func(r *db.ReadTx) (err error) {
		p, err = s.findControlPlane(r, now)
		return err
	}); err != nil {
		return nil, err
	}
	return p.databaseHosts(), nil
}

func (p *controlPlane) databaseHosts() (hosts []string) {
	// A node of another module could claim the database's address, and so be sent the replicas'
	// logins. The server must therefore name the module, as Patroni does with its scope.
	if p.database == "" || p.servers.Cluster != p.database || p.databaseModules()[0].Place.Replicas < 2 {
		return nil
	}
	// The primary comes first, because a client gives up at a stale standby that lacks its login.
	if primary := p.servers.Primary.Addr(); primary.IsGlobalUnicast() {
		hosts = append(hosts, primary.Unmap().String())
	}
	for i := range p.target.Nodes {
		n := &p.target.Nodes[i]
		if n.Address != "" && !slices.Contains(hosts, n.Address) && slices.ContainsFunc(n.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.Module == p.database && pl.State != api.PlacementLost && !pl.Gone()
		}) {
			hosts = append(hosts, n.Address)
		}
	}
	return hosts
}

// A Departure says how a node stops serving the fleet.
type Departure int

const (
	LeavesAtOnce     Departure = iota // it is expunged, reset, deleted or taken over
	LeavesGracefully                  // the planner first moves what can move
	IsDisabled                        // it is cut off, but its workloads keep running
	IsDrained                         // its modules move or stop, and everything else keeps running
)

// guardControlPlane refuses a transition by which an operator or a key would take away the last
// replica or the database, and ends the master key's use on a node that leaves.
func (t *Tx) guardControlPlane(m *Machine, old, next lifecycle.State) error {
	if !m.HasLiveNode() || old.NodePolicy == api.PolicyExpunged {
		return nil
	}
	var how Departure
	switch {
	case endsNode(next):
		how = LeavesAtOnce
	case old.Registration == api.Approved && next.Registration == api.Disabled:
		how = IsDisabled
	case old.Registration == api.Approved && next.Registration != api.Approved:
		how = LeavesAtOnce
	case next.NodePolicy == api.PolicyGracefulRemove && old.NodePolicy != next.NodePolicy:
		how = LeavesGracefully
	case next.NodePolicy == api.PolicyQuiesce && old.NodePolicy != next.NodePolicy:
		how = IsDrained
	default:
		return nil
	}
	if t.Caller != api.SystemCaller && !t.Caller.IsMachine() && t.Caller.String() != "anonymous" {
		if err := t.CheckControlPlaneSurvives(m, how); err != nil {
			return err
		}
	}
	if how == LeavesGracefully || how == IsDrained {
		return nil
	}
	return t.EndKeyHolder(m.Node.ID)
}

func endsNode(next lifecycle.State) bool {
	return next.NodePolicy == api.PolicyExpunged || next.NodeState == api.NodeDecommissioned
}

// CheckControlPlaneSurvives returns a conflict if m's node runs the last replica, or the database
// cannot do without it.
func (t *Tx) CheckControlPlaneSurvives(m *Machine, how Departure) error {
	p, err := t.Store.findControlPlane(t, t.Now)
	if err != nil {
		return err
	}
	if how == IsDrained {
		return t.checkDatabaseSurvivesDrain(&p, m)
	}
	connected, err := t.isConnected(m.Node)
	if err != nil {
		return err
	}
	// Only the boot ID proves that the machine runs. Other evidence may be stale or forged.
	proven := p.certain && p.ownNode == m.Node.ID
	if m.ConfirmedOff && !connected && !proven {
		return nil
	}
	reason, err := t.lastReplicaReason(&p, m.Node.ID)
	if err == nil && reason == "" {
		reason, err = t.databaseReason(&p, m, "", how)
	}
	if err != nil || reason == "" {
		return err
	}
	if !connected && !proven {
		reason += "; if the node is dead, expunge it with --confirm-off"
	}
	return api.Problemf(api.CodeConflict, "cannot remove or disable node %s: %s", m.Node.Title(), reason)
}

// checkDatabaseSurvivesDrain refuses a drain that would stop the database, because nothing could
// then resume the node. The planner protects replicated modules, including that of musterd.
func (t *Tx) checkDatabaseSurvivesDrain(p *controlPlane, m *Machine) error {
	if p.database == "" {
		return nil
	}
	reason, err := t.databaseReason(p, m, "", LeavesGracefully)
	if err != nil || reason == "" {
		return err
	}
	return api.Problemf(api.CodeConflict, "cannot drain node %s: %s", m.Node.Title(), reason)
}

// guardDatabaseDisks refuses to take away a disk that the database cannot do without.
func (t *Tx) guardDatabaseDisks(m *Machine, next lifecycle.State) error {
	// The removal of a whole node is checked by guardControlPlane, which knows whether it is off.
	if !t.Store.Shared() || endsNode(next) || t.Caller == api.SystemCaller || t.Caller.IsMachine() {
		return nil
	}
	for i, d := range m.Disks {
		if i >= len(next.Disks) || d.MissingSince != nil || next.Disks[i].Policy == d.Policy || next.Disks[i].Policy == api.DiskPolicyInService {
			continue
		}
		how := LeavesAtOnce
		if next.Disks[i].Policy == api.DiskPolicyGracefulRemove {
			how = LeavesGracefully
		}
		p, err := t.Store.findControlPlane(t, t.Now)
		if err != nil {
			return err
		}
		if reason, err := t.databaseReason(&p, m, d.ID, how); err != nil {
			return err
		} else if reason != "" {
			return api.Problemf(api.CodeConflict, "cannot remove disk %s: %s", d.ID, reason)
		}
	}
	return nil
}

func (t *Tx) isConnected(n api.Node) (_ bool, err error) {
	if n.Link, err = FindLink(t, n.ID); err == nil && t.Store.Self.FillLink != nil {
		t.Store.Self.FillLink(&n)
	}
	return n.Link != nil && n.Link.Linked, err
}

const handOverAdvice = `start another replica first, as in the guide "Run muster on the fleet", and check muster replicas`

func (t *Tx) lastReplicaReason(p *controlPlane, nodeID string) (string, error) {
	if !p.runsReplica(nodeID) {
		return "", nil
	}
	if survives, err := t.hasReplicaExcept(p, func(id string) bool { return id == nodeID }); err != nil || survives {
		return "", err
	}
	return "it runs the last replica of the control plane; " + handOverAdvice, nil
}

// hasReplicaExcept reports whether a replica runs on a machine that stays, other than the nodes
// that lost selects.
func (t *Tx) hasReplicaExcept(p *controlPlane, lost func(nodeID string) bool) (bool, error) {
	for _, id := range p.replicas {
		if id == "" {
			return true, nil
		}
		if lost(id) {
			continue
		}
		if stays, err := t.replicaStays(p, id); err != nil || stays {
			return stays, err
		}
	}
	return false, nil
}

// replicaStays reports whether the replica that runs on a node will keep running. A module's replica
// still reports for a while after its module or its placement was removed.
func (t *Tx) replicaStays(p *controlPlane, nodeID string) (stays bool, err error) {
	n, err := FindNodeByID(t, nodeID)
	if err != nil || !staysInFleet(n) {
		return false, err
	}
	h, err := findKeyHolder(t, nodeID)
	if err != nil {
		return false, err
	}
	if fetchedLogin := h.State == api.HolderAllowed && h.Login != ""; !fetchedLogin && !p.hasPlacedReplica(nodeID) {
		return true, nil // it was installed by hand
	}
	desired, err := FindModules(t, DesiredModulesQuery)
	if err != nil {
		return false, err
	}
	for _, d := range desired {
		p.eachPlacement(func(m *module.Module) bool { return m.Name == d.Name && runsReplicas(d.Document) }, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) {
			stays = stays || n.ID == nodeID
		})
	}
	return stays, nil
}

// databaseReason says why the database cannot do without m's node, or without one of its disks if
// diskID is set. It returns "" if it can.
func (t *Tx) databaseReason(p *controlPlane, m *Machine, diskID string, how Departure) (string, error) {
	modules := p.databaseModules()
	if diskID == "" && (len(modules) == 0 || modules[0].Place.Replicas < 2) {
		// A node must not escape being disabled by claiming the database's address.
		addresses, err := t.nodeAddresses(m, how != IsDisabled)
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
				if serves, err = t.stillServes(n.ID, pl.Disk); serves {
					left++
				}
			}
		})
		if err != nil {
			return "", err
		}
		if !here || how == LeavesGracefully && needed.Place.Replicas > 1 {
			continue
		}
		if least := placementsNeeded(needed); left < least {
			return fmt.Sprintf("the control plane's database needs %s of module %s, and only %d would be left; add a node, and wait until muster placement ls --module %[2]s shows a replacement",
				api.Count(least, "placement"), needed.Name, left), nil
		}
	}
	return "", nil
}

// stillServes reports whether a placement on this node and disk can be counted on. The blueprint
// does not say so, because it lags behind the removal just before this one.
func (t *Tx) stillServes(nodeID, diskID string) (bool, error) {
	n, err := FindNodeByID(t, nodeID)
	if err != nil || n.Held != "" {
		return false, err
	}
	disks, err := FindDisks(t, nodeID, nil)
	if err != nil || slices.ContainsFunc(disks, func(d *Disk) bool {
		return d.ID == diskID && (d.Policy == api.DiskPolicyExpunged || d.MissingSince != nil)
	}) {
		return false, err
	}
	return t.isConnected(n)
}

// nodeAddresses returns the addresses at which m's node was seen, and with claimed, the one that its
// agent reports.
func (t *Tx) nodeAddresses(m *Machine, claimed bool) ([]string, error) {
	all := []string{m.Registration.SourceAddress}
	for _, r := range m.BootRecords {
		all = append(all, r.Address)
	}
	if !claimed {
		return all, nil
	}
	var document string
	var profile api.Profile
	found, err := t.Get(MirrorQuery, []any{m.Node.ID, ProfileMirror}, new(int64), new([]byte), &document)
	if found {
		_ = json.Unmarshal([]byte(document), &profile) // it was stored as JSON
	}
	return append(all, profile.Facts["address"]), err
}

// controlPlaneObstacles returns the changes from before to after that would stop the last replica
// or the database, or keep them from starting after a power failure.
func (t *Tx) controlPlaneObstacles(p *controlPlane, before, after *planner.Input, impacts []api.Impact) (all []planner.Obstacle, err error) {
	for i := range before.Modules {
		old := &before.Modules[i]
		if next := module.Find(after.Modules, old.Name); runsReplicas(old) && (next == nil || !runsReplicas(next)) {
			placed := map[string]bool{}
			p.eachPlacement(func(m *module.Module) bool { return m.Name == old.Name }, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) { placed[n.ID] = true })
			if survives, err := t.hasReplicaExcept(p, func(id string) bool { return placed[id] }); err != nil {
				return nil, err
			} else if !survives && len(placed) > 0 {
				all = append(all, obstacle(old, next, "it runs every replica of the control plane; start a musterd elsewhere first, and check muster replicas"))
			}
		}
	}
	for i, placed := range p.databaseModules() {
		old, next := module.Find(before.Modules, placed.Name), module.Find(after.Modules, placed.Name)
		const needs = "the control plane's database needs it"
		switch {
		case old == nil:
		case next == nil, i == 0 && !runsPostgreSQL(next), slices.ContainsFunc(impacts, func(x api.Impact) bool { return x.Module == old.Name && p.endsDatabase(x, next) }):
			all = append(all, obstacle(old, next, needs+"; move the database first"))
		case next.Place.Replicas < min(2, old.Place.Replicas):
			all = append(all, obstacle(old, next, needs+" to keep at least 2 replicas"))
		case next.AsksAtBoot() && !old.AsksAtBoot():
			all = append(all, obstacle(old, next, needs+" to start after a boot without asking the control plane; use moves: surge"))
		}
	}
	return all, nil
}

// endsDatabase reports whether an impact ends all of a module's placements, or the primary.
func (p *controlPlane) endsDatabase(x api.Impact, next *module.Module) bool {
	return x.Ended > 0 && (x.Ended == x.Total || next.Place.Replicas == 0 && slices.ContainsFunc(p.target.Nodes, func(n api.BlueprintNode) bool {
		return p.isPrimary(n.ID, n.Address) && (slices.Contains(x.Nodes, n.Hostname) || slices.Contains(x.Nodes, n.ID))
	}))
}

func obstacle(old, next *module.Module, reason string) planner.Obstacle {
	if next == nil {
		return planner.Obstacle{Module: old.Name, Reason: reason}
	}
	return planner.Obstacle{Module: old.Name, Field: "place", Reason: reason}
}

// CheckBlueprintKeepsControlPlane refuses an operator's blueprint that, unlike the planner's, could
// stop every replica or a part of the database at once.
func (t *Tx) CheckBlueprintKeepsControlPlane(b *api.Blueprint) error {
	p, err := t.Store.findControlPlane(t, t.Now)
	if err != nil {
		return err
	}
	kept := map[string]bool{}
	next := controlPlane{target: b}
	next.eachPlacement(func(*module.Module) bool { return true }, func(_ *api.BlueprintNode, pl *api.BlueprintPlacement) { kept[pl.ID] = true })
	for _, needed := range p.databaseModules() {
		has, keeps := 0, 0
		p.eachPlacement(func(m *module.Module) bool { return m.Name == needed.Name }, func(_ *api.BlueprintNode, pl *api.BlueprintPlacement) {
			if has++; kept[pl.ID] {
				keeps++
			}
		})
		if keeps < min(has, placementsNeeded(needed)) {
			return api.Problemf(api.CodeConflict, "cannot set the target: it would stop placements of module %s that the control plane's database needs; choose a newer blueprint", needed.Name)
		}
	}
	stopped := map[string]bool{}
	p.eachPlacement(runsReplicas, func(n *api.BlueprintNode, pl *api.BlueprintPlacement) {
		if !kept[pl.ID] {
			stopped[n.ID] = true
		}
	})
	if survives, err := t.hasReplicaExcept(&p, func(id string) bool { return stopped[id] }); err != nil || survives || len(stopped) == 0 {
		return err
	}
	return api.Problemf(api.CodeConflict, "cannot set the target: it would stop every replica of the control plane; choose a newer blueprint")
}
