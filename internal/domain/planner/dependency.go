package planner

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
)

// keepDependencies keeps a removed module desired, and so protected by its minimum, while a desired
// module depends on it. That includes a dependency of an older version that is still being replaced,
// or that a rollback would restore.
func (p *plan) keepDependencies() {
	var live map[string][]int64 // computed on first use
	for pending := sortedKeys(p.moduleStates); len(pending) > 0; pending = pending[1:] {
		k, rollout := p.moduleStates[pending[0]], p.moduleRollouts[pending[0]]
		for _, m := range p.versionsOf(k) {
			for _, name := range m.After {
				if p.moduleStates[name] != nil {
					continue
				}
				if live == nil {
					live = liveVersions(p.in.Parent)
				}
				switch {
				case len(live[name]) == 0:
					continue
				case m == k.desired:
					p.reportRefusal(subject{module: name}, "cannot remove module %s: %s depends on it; remove that module first", name, k.name)
				case slices.Contains(live[k.name], m.Version), mayRestore(rollout, m.Version):
					p.reportWait(subject{module: name}, "module %s is not removed yet: version %d of %s depends on it and is not fully replaced", name, m.Version, k.name)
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

// versionsOf returns the desired version of a module, then those in the parent blueprint.
func (p *plan) versionsOf(k *moduleState) []*module.Module {
	if k.desired == nil {
		return nil
	}
	all := []*module.Module{k.desired}
	if p.in.Parent == nil {
		return all
	}
	for i := range p.in.Parent.Modules {
		if m := &p.in.Parent.Modules[i]; m.Name == k.name {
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
	var visit func(k *moduleState) bool
	visit = func(k *moduleState) bool {
		if state[k.name] != 0 {
			return state[k.name] == done
		}
		state[k.name] = visiting
		inCycle := false
		if k.desired != nil {
			for _, dependency := range k.desired.After {
				if o := p.moduleStates[dependency]; o != nil && !visit(o) {
					inCycle = true
				}
			}
		}
		if inCycle {
			p.reportRefusal(subject{module: k.name}, "module %s is left unchanged: it has a dependency cycle through %s", k.name, strings.Join(k.desired.After, ", "))
		} else {
			p.order = append(p.order, k)
		}
		state[k.name] = done
		return true
	}
	for _, name := range sortedKeys(p.moduleStates) {
		visit(p.moduleStates[name])
	}
}

// readiness records whether a module has been up. Modules that depend on it are placed only then.
type readiness struct {
	ready   bool
	stopped *ref // if not ready: a placement that stays stopped until an operator resumes its node, or nil
}

// readinessOf returns a module's readiness, computing it on first use.
func (p *plan) readinessOf(k *moduleState) *readiness {
	if k.readiness != nil {
		return k.readiness
	}
	k.readiness = &readiness{}
	for _, r := range k.all {
		switch n, pl := p.at(r); {
		case pl.State == api.PlacementPlaced || n.up[r.at]: // a moving placement may never have been up
			k.readiness.ready = true
			return k.readiness
		case k.readiness.stopped != nil || n.in == nil:
		case pl.IsSuspended() && n.in.isDrainedOrRemoved():
			k.readiness.stopped = &r
		}
	}
	return k.readiness
}

// blockedByDependency reports whether one of module m's dependencies has never been up, and then
// adds a wait to the plan report. If the dependency is not a desired module, it adds a refusal
// instead. what names the blocked placements in that line, as in "web on node1".
func (p *plan) blockedByDependency(m *module.Module, about subject, what string) bool {
	for _, name := range m.After {
		k := p.moduleStates[name]
		if k == nil || k.desired == nil && len(k.all) == 0 {
			p.reportRefusal(about, "cannot place %s: it depends on %s, which is not a desired module", what, name)
			return true
		}
		switch r := p.readinessOf(k); {
		case r.ready:
			continue
		case r.stopped != nil:
			n, pl := p.at(*r.stopped)
			about.node = cmp.Or(about.node, n.now.ID)
			p.reportWait(about, "%s is pending: it depends on %s, and %s is stopped until %s is resumed", what, name, pl.Name, n.title())
		default:
			p.reportWait(about, "%s is pending: it depends on %s, which is not up yet", what, name)
		}
		return true
	}
	return false
}
