package selfhost

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// Guard implements store.ControlPlaneGuard. Its checks rest on what runs now, so a dead node, which
// runs nothing, can always be removed.
type Guard struct{}

// A departure says how a node stops serving the fleet.
type departure int

const (
	leavesAtOnce     departure = iota // it is expunged, reset, deleted or taken over
	leavesGracefully                  // the planner first moves what can move
	isDisabled                        // it is cut off, but its workloads keep running
	isDrained                         // its modules move or stop, and everything else keeps running
)

// GuardMachine refuses a transition by which an operator or a key would take away the last
// replica or the database, and ends the master key's use on a node that leaves.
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

// GuardTakeover refuses to give away the identity of a node that the control plane cannot do without.
func (Guard) GuardTakeover(t *store.Tx, old *store.Machine) error {
	return checkSurvives(t, old, leavesAtOnce)
}

// checkSurvives returns a conflict if m's node runs the last replica, or the database
// cannot do without it.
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
	// Only the boot ID proves that the machine runs. Other evidence may be stale or forged.
	proven := p.certain && p.ownNode == m.Node.ID
	if m.ConfirmedOff && !connected && !proven {
		return nil
	}
	reason, err := lastReplicaReason(t, &p, m.Node.ID)
	if err == nil && reason == "" {
		reason, err = databaseReason(t, &p, m, "", how)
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
func checkDatabaseSurvivesDrain(t *store.Tx, p *layout, m *store.Machine) error {
	if p.database == "" {
		return nil
	}
	reason, err := databaseReason(t, p, m, "", leavesGracefully)
	if err != nil || reason == "" {
		return err
	}
	return api.Problemf(api.CodeConflict, "cannot drain node %s: %s", m.Node.Title(), reason)
}

// GuardDisks refuses to take away a disk that the database cannot do without.
func (Guard) GuardDisks(t *store.Tx, m *store.Machine, next lifecycle.State) error {
	// The removal of a whole node is checked by GuardMachine, which knows whether it is off.
	if !t.Store.Shared() || endsNode(next) || t.Caller == api.SystemCaller || t.Caller.IsMachine() {
		return nil
	}
	for i, d := range m.Disks {
		if i >= len(next.Disks) || d.MissingSince != nil || next.Disks[i].Policy == d.Policy || next.Disks[i].Policy == api.DiskPolicyInService {
			continue
		}
		how := leavesAtOnce
		if next.Disks[i].Policy == api.DiskPolicyGracefulRemove {
			how = leavesGracefully
		}
		p, err := findLayout(t.Store, t, t.Now)
		if err != nil {
			return err
		}
		if reason, err := databaseReason(t, &p, m, d.ID, how); err != nil {
			return err
		} else if reason != "" {
			return api.Problemf(api.CodeConflict, "cannot remove disk %s: %s", d.ID, reason)
		}
	}
	return nil
}

// Obstacles returns the changes from before to after that would stop the last replica
// or the database, or keep them from starting after a power failure.
func (Guard) Obstacles(t *store.Tx, before, after *planner.Input, impacts []api.Impact) (all []planner.Obstacle, err error) {
	p, err := findLayoutUnder(t.Store, t, t.Now, before.Parent)
	if err != nil {
		return nil, err
	}
	for i := range before.Modules {
		old := &before.Modules[i]
		if next := module.Find(after.Modules, old.Name); runsReplicas(old) && (next == nil || !runsReplicas(next)) {
			placed := map[string]bool{}
			p.eachPlacement(func(m *module.Module) bool { return m.Name == old.Name }, func(n *api.BlueprintNode, _ *api.BlueprintPlacement) { placed[n.ID] = true })
			if survives, err := hasReplicaExcept(t, &p, func(id string) bool { return placed[id] }); err != nil {
				return nil, err
			} else if !survives && len(placed) > 0 {
				all = append(all, obstacle(old, next, "it runs every replica of the control plane; start a musterd elsewhere first, and check muster admin replicas"))
			}
		}
	}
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

// endsDatabase reports whether an impact ends all of a module's placements, or the primary.
func (p *layout) endsDatabase(x api.Impact, next *module.Module) bool {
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

// GuardTarget refuses an operator's blueprint that, unlike the planner's, could
// stop every replica or a part of the database at once.
func (Guard) GuardTarget(t *store.Tx, b *api.Blueprint) error {
	p, err := findLayout(t.Store, t, t.Now)
	if err != nil {
		return err
	}
	kept := map[string]bool{}
	next := layout{target: b}
	next.eachPlacement(anyModule, func(_ *api.BlueprintNode, pl *api.BlueprintPlacement) { kept[pl.ID] = true })
	for _, needed := range p.databaseModules() {
		has, keeps := 0, 0
		p.eachPlacement(func(m *module.Module) bool { return m.Name == needed.Name }, func(_ *api.BlueprintNode, pl *api.BlueprintPlacement) {
			if has++; kept[pl.ID] {
				keeps++
			}
		})
		if keeps < min(has, p.placementsNeeded(needed)) {
			return api.Problemf(api.CodeConflict, "cannot set the target: it would stop placements of module %s that the control plane's database needs; choose a newer blueprint", needed.Name)
		}
	}
	stopped := map[string]bool{}
	p.eachPlacement(runsReplicas, func(n *api.BlueprintNode, pl *api.BlueprintPlacement) {
		if !kept[pl.ID] {
			stopped[n.ID] = true
		}
	})
	if survives, err := hasReplicaExcept(t, &p, func(id string) bool { return stopped[id] }); err != nil || survives || len(stopped) == 0 {
		return err
	}
	return api.Problemf(api.CodeConflict, "cannot set the target: it would stop every replica of the control plane; choose a newer blueprint")
}
