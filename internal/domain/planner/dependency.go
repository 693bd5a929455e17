package planner

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
)

// keepDependencies treats a removed module as still desired while a desired module depends on it, so
// that its minimum number of placements stays available. The dependency may also be that of an older
// version of the desired module, if that version is still being replaced or a rollback would restore it.
func (p *plan) keepDependencies() {
	var live map[string][]int64 // computed on first use
	for pending := sortedKeys(p.moduleStates); len(pending) > 0; pending = pending[1:] {
		mod, rollout := p.moduleStates[pending[0]], p.moduleRollouts[pending[0]]
		for _, m := range p.knownVersions(mod) {
			for _, name := range m.After {
				if p.moduleStates[name] != nil { // the dependency is desired, or has already been kept
					continue
				}
				if live == nil {
					live = liveVersions(p.input.Parent)
				}
				switch {
				case len(live[name]) == 0: // the dependency has no placements left to keep
					continue
				case m == mod.desired:
					p.reportRefusal(subject{module: name}, removalRefusedForDependent, name, mod.name)
				case slices.Contains(live[mod.name], m.Version), mayRestore(rollout, m.Version):
					p.reportWait(subject{module: name}, removalAwaitsDependent, name, m.Version, mod.name)
				default:
					continue
				}
				p.moduleState(name).desired = p.currentVersion(name)
				pending = append(pending, name) // its own dependencies must stay too
			}
		}
	}
}

// mayRestore reports whether a rollback of rollout r could still bring the given version back, or
// has just begun to. r may be nil.
func mayRestore(r *api.Rollout, version int64) bool {
	if r == nil || r.From.Version != version {
		return false
	}
	return !r.State.Ended() || r.State == api.RolloutRolledBack
}

// knownVersions returns the desired version of a module, then those in the parent blueprint.
func (p *plan) knownVersions(mod *moduleState) []*module.Module {
	if mod.desired == nil {
		return nil
	}
	all := []*module.Module{mod.desired}
	if p.input.Parent == nil {
		return all
	}
	for i := range p.input.Parent.Modules {
		if m := &p.input.Parent.Modules[i]; m.Name == mod.name {
			all = append(all, m)
		}
	}
	return all
}

// liveVersions returns the versions of each module that run or are reserved in b, which
// may be nil.
func liveVersions(b *api.Blueprint) map[string][]int64 {
	live := map[string][]int64{}
	if b == nil {
		return live
	}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			if pl := &b.Nodes[i].Placements[at]; !pl.HasEnded() && !slices.Contains(live[pl.Module], pl.Version) {
				live[pl.Module] = append(live[pl.Module], pl.Version)
			}
		}
	}
	return live
}

// sortModules fills p.order with the modules, dependencies first. It refuses and leaves out a module
// that closes a dependency cycle.
func (p *plan) sortModules() {
	const visiting, done = 1, 2
	state := map[string]int{}
	// visit returns false if the module is already being visited, which means that there is a cycle.
	var visit func(mod *moduleState) bool
	visit = func(mod *moduleState) bool {
		if state[mod.name] != 0 {
			return state[mod.name] == done
		}
		state[mod.name] = visiting
		inCycle := false
		if mod.desired != nil {
			for _, dependency := range mod.desired.After {
				if o := p.moduleStates[dependency]; o != nil && !visit(o) {
					inCycle = true
				}
			}
		}
		if inCycle {
			p.reportRefusal(subject{module: mod.name}, dependencyCycleFound,
				mod.name, strings.Join(mod.desired.After, ", "))
		} else {
			p.order = append(p.order, mod)
		}
		state[mod.name] = done
		return true
	}
	for _, name := range sortedKeys(p.moduleStates) {
		visit(p.moduleStates[name])
	}
}

// readiness records whether a module has been up. Modules that depend on it are placed only then.
type readiness struct {
	ready   bool
	stopped *placementRef // if not ready: a placement that stays stopped until an operator resumes its node, or nil
}

// readinessOf returns a module's readiness, computing it on first use.
func (p *plan) readinessOf(mod *moduleState) *readiness {
	if mod.readiness != nil {
		return mod.readiness
	}
	mod.readiness = &readiness{}
	for _, r := range mod.placements {
		switch n, pl := p.resolve(r); {
		// PlacementMoving does not prove that a placement has been up, because it can be moved before then.
		case pl.State == api.PlacementPlaced || n.up[r.at]:
			mod.readiness.ready = true
			return mod.readiness
		case mod.readiness.stopped != nil || n.input == nil:
		case pl.IsSuspended() && n.input.isDrainedOrRemoved():
			mod.readiness.stopped = &r
		}
	}
	return mod.readiness
}

// blockedByDependency reports whether one of module m's dependencies has never been up, and then
// adds a wait to the plan report. If the dependency is not a desired module, it adds a refusal
// instead. The last argument names the blocked placements in the report, as in "web on node1".
func (p *plan) blockedByDependency(m *module.Module, about subject, what string) bool {
	for _, name := range m.After {
		mod := p.moduleStates[name]
		if mod == nil || mod.desired == nil && len(mod.placements) == 0 {
			p.reportRefusal(about, dependencyNotDesired, what, name)
			return true
		}
		switch r := p.readinessOf(mod); {
		case r.ready:
			continue
		case r.stopped != nil:
			n, pl := p.resolve(*r.stopped)
			about.node = cmp.Or(about.node, n.planned.ID)
			p.reportWait(about, dependencyStopped, what, name, pl.Name, n.title())
		default:
			p.reportWait(about, dependencyNotUp, what, name)
		}
		return true
	}
	return false
}
