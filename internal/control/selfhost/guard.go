package selfhost

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// Guard implements store.ControlPlaneGuard. It refuses changes that would stop musterd or its
// database, when those run on nodes of the fleet itself. A dead node can always be expunged, but the
// operator may have to confirm that its machine is off.
type Guard struct{}

// A departure says how a node stops serving the fleet.
type departure int

const (
	leavesAtOnce     departure = iota // it is expunged, reset, deleted or taken over
	leavesGracefully                  // the planner first moves what can move
	isDisabled                        // its agent loses access to the control plane, but its workloads keep running
	isDrained                         // its modules move or stop, and everything else keeps running
)

// GuardMachine refuses a transition of m by which an operator or an API key would stop the last replica of
// musterd, or its database. If the node leaves the fleet at once or is disabled, GuardMachine also starts
// revoking its permission to hold the master key.
func (Guard) GuardMachine(t *store.Tx, m *store.Machine, next lifecycle.State) error {
	old := m.State()
	if !m.HasLiveNode() || old.NodePolicy == api.PolicyExpunged {
		return nil
	}
	var how departure
	switch {
	case endsNode(next):
		how = leavesAtOnce
	case old.Registration == api.Approved && next.Registration == api.Disabled:
		how = isDisabled
	case old.Registration == api.Approved && next.Registration != api.Approved:
		how = leavesAtOnce
	case next.NodePolicy == api.PolicyGracefulRemove && old.NodePolicy != next.NodePolicy:
		how = leavesGracefully
	case next.NodePolicy == api.PolicyQuiesce && old.NodePolicy != next.NodePolicy:
		how = isDrained
	default:
		return nil
	}
	// Only operators and API keys can be refused, not musterd itself or the machines.
	if t.Caller != api.SystemCaller && !t.Caller.IsMachine() && t.Caller.String() != "anonymous" {
		if err := checkSurvives(t, m, how); err != nil {
			return err
		}
	}
	if how == leavesGracefully || how == isDrained {
		return nil
	}
	return EndKeyHolder(t, m.Node.ID)
}

func endsNode(next lifecycle.State) bool {
	return next.NodePolicy == api.PolicyExpunged || next.NodeState == api.NodeDecommissioned
}

// GuardTakeover refuses to let another machine take over the given machine's node, if musterd or its
// database cannot do without the given machine.
func (Guard) GuardTakeover(t *store.Tx, old *store.Machine) error {
	return checkSurvives(t, old, leavesAtOnce)
}

// checkSurvives returns a conflict if m's node runs the last replica of musterd, or if musterd's
// database cannot do without the node.
func checkSurvives(t *store.Tx, m *store.Machine, how departure) error {
	p, err := findLayout(t.Store, t, t.Now)
	if err != nil {
		return err
	}
	if how == isDrained {
		return checkDatabaseSurvivesDrain(t, &p, m)
	}
	connected, err := isConnected(t, m.Node)
	if err != nil {
		return err
	}
	// An operator's confirmation that the machine is off is believed, unless the machine's agent is
	// connected, or the kernel's boot ID shows that this very process runs on the machine. Any other sign
	// that the machine is running may be stale or forged.
	isThisMachine := p.certain && p.ownNode == m.Node.ID
	mayBeDead := !connected && !isThisMachine
	if m.ConfirmedOff && mayBeDead {
		return nil
	}

	reason, err := lastReplicaReason(t, &p, m.Node.ID)
	if err != nil {
		return err
	}
	if reason == "" {
		if reason, err = databaseReason(t, &p, m, "", how); err != nil {
			return err
		}
	}
	if reason == "" {
		return nil
	}
	if mayBeDead {
		reason += "; if the node is dead, expunge it with --confirm-off"
	}
	return api.Problemf(api.CodeConflict, "cannot remove or disable node %s: %s", m.Node.Title(), reason)
}

// checkDatabaseSurvivesDrain refuses a drain that would stop the database, because musterd could
// then never end the drain. Replicated modules, including musterd's own, need no check here, because the
// planner keeps them available during a drain.
func checkDatabaseSurvivesDrain(t *store.Tx, p *layout, m *store.Machine) error {
	if p.database == "" { // no module runs the database, so a drain does not stop it
		return nil
	}
	reason, err := databaseReason(t, p, m, "", leavesGracefully)
	if err != nil {
		return err
	}
	if reason == "" {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot drain node %s: %s", m.Node.Title(), reason)
}

// GuardDisks refuses a transition by which an operator or an API key would remove or expunge a disk that
// musterd's database cannot do without.
func (Guard) GuardDisks(t *store.Tx, m *store.Machine, next lifecycle.State) error {
	if !t.Store.Shared() || t.Caller == api.SystemCaller || t.Caller.IsMachine() {
		return nil
	}
	if endsNode(next) {
		return nil // GuardMachine checks the removal of a whole node, and considers whether it is off
	}
	for i, d := range m.Disks {
		if i >= len(next.Disks) || d.MissingSince != nil {
			continue
		}
		policy := next.Disks[i].Policy
		if policy == d.Policy || policy == api.DiskPolicyInService {
			continue // the transition does not remove this disk
		}
		how := leavesAtOnce
		if policy == api.DiskPolicyGracefulRemove {
			how = leavesGracefully
		}
		p, err := findLayout(t.Store, t, t.Now)
		if err != nil {
			return err
		}
		reason, err := databaseReason(t, &p, m, d.ID, how)
		if err != nil {
			return err
		}
		if reason != "" {
			return api.Problemf(api.CodeConflict, "cannot remove disk %s: %s", d.ID, reason)
		}
	}
	return nil
}

// Obstacles compares the modules in the planner's input before and after a proposed change. It returns
// the differences that would stop the last replica of musterd or its database, or keep them from starting
// after a power failure. impacts lists the effects of the proposed change on placements.
func (Guard) Obstacles(t *store.Tx, before, after *planner.Input, impacts []api.Impact) (all []planner.Obstacle, err error) {
	p, err := findLayoutUnder(t.Store, t, t.Now, before.Parent)
	if err != nil {
		return nil, err
	}

	// A module may stop running musterd only if a replica runs elsewhere.
	for i := range before.Modules {
		old := &before.Modules[i]
		next := module.Find(after.Modules, old.Name)
		if !runsReplicas(old) || next != nil && runsReplicas(next) {
			continue
		}
		placed := map[string]bool{}
		p.eachPlacement(moduleNamed(old.Name), func(n *api.BlueprintNode, _ *api.BlueprintPlacement) { placed[n.ID] = true })
		survives, err := hasReplicaExcept(t, &p, func(id string) bool { return placed[id] })
		if err != nil {
			return nil, err
		}
		if !survives && len(placed) > 0 {
			all = append(all, obstacle(old, next, "it runs every replica of the control plane; "+
				"start a musterd elsewhere first, and check muster admin replicas"))
		}
	}

	// The database's module, and those on which it depends, must keep running.
	for _, placed := range p.databaseModules() {
		old, next := module.Find(before.Modules, placed.Name), module.Find(after.Modules, placed.Name)
		const needs = "the control plane's database needs it"
		switch {
		case old == nil:
		case next == nil, slices.ContainsFunc(impacts, func(x api.Impact) bool { return x.Module == old.Name && p.endsDatabase(x, next) }):
			all = append(all, obstacle(old, next, needs+"; move the database first"))
		case old.Name == p.database && p.mayBeDatabase(old) && !p.mayBeDatabase(next):
			all = append(all, planner.Obstacle{Module: old.Name, Field: "database",
				Reason: "the module runs the control plane's database; keep this field as it is, or move the database first"})
		case next.Place.Replicas < min(2, old.Place.Replicas):
			all = append(all, obstacle(old, next, needs+" to keep at least 2 replicas"))
		case next.AsksAtBoot() && !old.AsksAtBoot():
			all = append(all, obstacle(old, next, needs+" to start after a boot without asking the control plane; use moves: surge"))
		}
	}
	return all, nil
}

// endsDatabase reports whether x, the impact of a change on a module that the database needs, would stop
// the database. It would if it ends all of the module's placements. If the module's new version,
// newVersion, is not replicated, ending the placement on the node of the database's primary is enough.
func (p *layout) endsDatabase(x api.Impact, newVersion *module.Module) bool {
	switch {
	case x.Ended == 0:
		return false
	case x.Ended == x.Total:
		return true
	case newVersion.Place.Replicas != 0:
		return false
	}
	return slices.ContainsFunc(p.target.Nodes, func(n api.BlueprintNode) bool {
		return p.isPrimary(n.ID, n.Address) && (slices.Contains(x.Nodes, n.Hostname) || slices.Contains(x.Nodes, n.ID))
	})
}

func obstacle(old, next *module.Module, reason string) planner.Obstacle {
	if next == nil {
		return planner.Obstacle{Module: old.Name, Reason: reason}
	}
	return planner.Obstacle{Module: old.Name, Field: "place", Reason: reason}
}

// GuardTarget refuses to let an operator make b the target blueprint if that would stop every replica of
// musterd, or placements that its database needs. The planner's own blueprints never do that.
func (Guard) GuardTarget(t *store.Tx, b *api.Blueprint) error {
	p, err := findLayout(t.Store, t, t.Now)
	if err != nil {
		return err
	}
	kept := map[string]bool{} // the IDs of the placements that b contains
	next := layout{target: b}
	next.eachPlacement(anyModule, func(_ *api.BlueprintNode, pl *api.BlueprintPlacement) { kept[pl.ID] = true })

	for _, needed := range p.databaseModules() {
		placed, remaining := 0, 0
		p.eachPlacement(moduleNamed(needed.Name), func(_ *api.BlueprintNode, pl *api.BlueprintPlacement) {
			placed++
			if kept[pl.ID] {
				remaining++
			}
		})
		if remaining < min(placed, p.placementsNeeded(needed)) {
			return api.Problemf(api.CodeConflict, "cannot set the target: "+
				"it would stop placements of module %s that the control plane's database needs; "+
				"choose a newer blueprint", needed.Name)
		}
	}

	stopped := map[string]bool{} // the IDs of the nodes on which b would stop musterd
	p.eachPlacement(runsReplicas, func(n *api.BlueprintNode, pl *api.BlueprintPlacement) {
		if !kept[pl.ID] {
			stopped[n.ID] = true
		}
	})
	survives, err := hasReplicaExcept(t, &p, func(id string) bool { return stopped[id] })
	if err != nil {
		return err
	}
	if survives || len(stopped) == 0 {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot set the target: it would stop every replica of the control plane; choose a newer blueprint")
}
