package planner

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
)

// keepDependencies keeps a removed module desired, and so protected by its minimum, while
// a desired module depends on it, even if only in a version that is being replaced or
// that a rollback would restore.
func (p *plan) keepDependencies() {
	var live map[string][]int64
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
				p.moduleState(name).desired, pending = p.currentVersion(name), append(pending, name)
			}
		}
	}
}

// mayRestore reports whether a rollback of r, which may be nil, can bring a version back or is about to.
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
	for i := 0; p.in.Parent != nil && i < len(p.in.Parent.Modules); i++ {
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
	for i := 0; b != nil && i < len(b.Nodes); i++ {
		for at := range b.Nodes[i].Placements {
			if pl := &b.Nodes[i].Placements[at]; !pl.HasEnded() && !slices.Contains(live[pl.Module], pl.Version) {
				live[pl.Module] = append(live[pl.Module], pl.Version)
			}
		}
	}
	return live
}

// sortModules orders the modules so that dependencies come first, and reports cycles.
func (p *plan) sortModules() {
	const visiting, done = 1, 2
	state := map[string]int{}
	var visit func(k *moduleState) bool
	visit = func(k *moduleState) bool {
		if state[k.name] != 0 {
			return state[k.name] == done
		}
		state[k.name] = visiting
		round := false
		if k.desired != nil {
			for _, before := range k.desired.After {
				if o := p.moduleStates[before]; o != nil && !visit(o) {
					round = true
				}
			}
		}
		if round {
			p.reportRefusal(subject{module: k.name}, "module %s is left unchanged: it has a dependency cycle through %s", k.name, strings.Join(k.desired.After, ", "))
		} else {
			p.order = append(p.order, k)
		}
		state[k.name] = done
		return true
	}
	names := make([]string, 0, len(p.moduleStates))
	for name := range p.moduleStates {
		names = append(names, name)
	}
	slices.Sort(names)
	for _, name := range names {
		visit(p.moduleStates[name])
	}
}

// readiness is whether a module has been up, so that others may depend on it.
type readiness struct {
	ready   bool
	stopped *ref // a placement that stays stopped until an operator resumes its node, or nil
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
		case k.readiness.stopped == nil && pl.IsSuspended() && n.in != nil && (n.in.Policy == api.PolicyQuiesce || n.in.Policy == api.PolicyGracefulRemove):
			k.readiness.stopped = &r
		}
	}
	return k.readiness
}

// blockedByDependency reports whether one of module m's dependencies has never been up,
// and lists m as waiting in the plan report. If the dependency is not a desired module,
// it lists m as refused instead.
func (p *plan) blockedByDependency(m *module.Module, at subject, what string) bool {
	for _, name := range m.After {
		k := p.moduleStates[name]
		if k == nil || k.desired == nil && len(k.all) == 0 {
			p.reportRefusal(at, "cannot place %s: it depends on %s, which is not a desired module", what, name)
			return true
		}
		switch r := p.readinessOf(k); {
		case r.ready:
			continue
		case r.stopped != nil:
			n, pl := p.at(*r.stopped)
			at.node = cmp.Or(at.node, n.now.ID)
			p.reportWait(at, "%s is pending: it depends on %s, and %s is stopped until %s is resumed", what, name, pl.Name, n.title())
		default:
			p.reportWait(at, "%s is pending: it depends on %s, which is not up yet", what, name)
		}
		return true
	}
	return false
}
