package blueprint

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

// Restore returns a child of target that has the placements of the older blueprint old,
// and a report of the changes. Each changed node gets a generation above
// floors[nodeID], the newest that its agent may have received.
//
// Restore preserves current facts: nodes that joined later or are out of service are
// unchanged, and no placement is assumed gone without confirmation. It neither removes a
// placement that needs an evacuation, nor brings back one that was evacuated or forgotten. It does not
// move an exclusive placement, because that takes a stop and a start in separate blueprints.
func Restore(old, target *api.Blueprint, id string, at time.Time, reason string, floors map[string]int64) (api.Blueprint, api.PlanReport) {
	b, report := restore(old, target, id, at, reason, floors, nil)
	restored := map[string]limit{} // the older versions' limits count as well as the desired ones'
	for i := range old.Modules {
		if l, exclusive := limitOf(&old.Modules[i]); exclusive {
			restored[old.Modules[i].Name] = l
		}
	}
	var fixed []string
	var notes []api.PlanLine
	for _, s := range slices.Concat(ExclusiveStarts(target, &b), findStarts(target, &b, restored)) {
		if name := s.Placement.Module; s.Beside != "" && !slices.Contains(fixed, name) {
			fixed = append(fixed, name)
			notes = append(notes, api.PlanLine{Module: name,
				Text: fmt.Sprintf("%s keeps its current nodes and version: it must not run twice, and %s may be running", name, s.Beside)})
		}
	}
	if len(fixed) > 0 {
		b, report = restore(old, target, id, at, reason, floors, fixed)
		report.Notes = append(notes, report.Notes...)
	}
	return b, report
}

// restore is Restore, leaving the placements of the modules in fixed as they are.
func restore(old, target *api.Blueprint, id string, at time.Time, reason string, floors map[string]int64, fixed []string) (api.Blueprint, api.PlanReport) {
	r := &restorer{fixed: fixed, floors: floors, bumped: map[string]bool{}, old: NewRenderer(old), target: NewRenderer(target), at: at}
	r.report.Parent, r.report.Blueprint = target.ID, id
	then := r.old.nodes
	b := api.Blueprint{ID: id, Parent: target.ID, CreatedAt: at, Reason: reason, Nodes: slices.Clone(target.Nodes), Rollouts: target.Rollouts, Guests: target.Guests, DNS: cmp.Or(target.DNS, old.DNS),
		LastOverlayAddress: target.LastOverlayAddress}
	r.noteGuests(old, target)
	for i := range b.Nodes {
		n := &b.Nodes[i]
		title := api.NodeTitle(n.ID, n.Hostname, "")
		switch was := then[n.ID]; {
		case n.State != api.NodeInService && n.State != api.NodeInitializing:
			r.reportNote(n, "node %s is %s; leaving it unchanged", title, n.State)
		case was == nil:
			r.reportNote(n, "node %s joined later; leaving it unchanged", title)
		case !slices.EqualFunc(r.intendedPlacements(was), r.intendedPlacements(n), sameIntent):
			r.restoreNode(was, n)
		}
	}
	r.cancelOrphanedMoves(&b)
	r.outdateAnswers(&b)
	b.Modules, b.Groups = UsedModules(&b, old.Modules, target.Modules), UsedGroups(b.Nodes, old.Groups, target.Groups)
	r.keepKeysRevoked(&b)
	VersionShared(target, &b, nil)
	return b, r.report
}

type restorer struct {
	fixed  []string // names of modules
	floors map[string]int64
	bumped map[string]bool // nodes that have a new generation
	report api.PlanReport

	old, target *Renderer
	at          time.Time
}

func (r *restorer) reportNote(n *api.BlueprintNode, format string, args ...any) {
	r.report.Notes = append(r.report.Notes, api.PlanLine{Node: n.ID, Text: fmt.Sprintf(format, args...)})
}

func (r *restorer) reportDone(n *api.BlueprintNode, p *api.BlueprintPlacement, format string, args ...any) {
	r.report.Done = append(r.report.Done, api.PlanLine{Node: n.ID, Module: p.Module, Placement: p.ID, Text: fmt.Sprintf(format, args...)})
}

// intendedPlacements returns the placements that a node should have, whether they are
// running or suspended, sorted by ID. It omits those that are not restored.
func (r *restorer) intendedPlacements(n *api.BlueprintNode) (all []api.BlueprintPlacement) {
	for _, p := range n.Placements {
		if !p.HasEnded() && !r.isFixed(&p) {
			all = append(all, p)
		}
	}
	return byID(all)
}

// isFixed reports whether p stays as the target has it. Guests always do.
func (r *restorer) isFixed(p *api.BlueprintPlacement) bool {
	return p.Guest != "" || slices.Contains(r.fixed, p.Module)
}

// sameIntent reports whether two placements are the same, ignoring their progress.
func sameIntent(a, b api.BlueprintPlacement) bool {
	return a.ID == b.ID && a.Version == b.Version && a.Disk == b.Disk && a.Transient == b.Transient && a.IsSuspended() == b.IsSuspended()
}

// restoreNode restores the placements that a node had and removes those added since.
func (r *restorer) restoreNode(was, n *api.BlueprintNode) {
	title := api.NodeTitle(n.ID, n.Hostname, "")
	next := r.bumpGeneration(n)
	var all []api.BlueprintPlacement
	back := map[string]bool{}
	for _, p := range r.intendedPlacements(was) {
		now := counterpart(n, &p)
		if r.wasHandedOver(&p, now) {
			r.reportNote(n, "%s on %s is not restored: the application has given up its data", p.Name, title)
			continue
		}
		p.Abandoned, p.AbandonedFor, p.AbandonedPath = false, 0, false
		if p.Evacuation, p.StopCheck = nil, nil; now != nil {
			p.ID, p.Name, p.Evacuation = now.ID, now.Name, now.Evacuation
		}
		back[p.ID] = true
		if now != nil && !now.HasEnded() && sameIntent(p, *now) {
			all = append(all, *now)
			continue
		}
		p.Replaces = ""
		restoreRunState(&p, now, next)
		p.Progress, p.Flaps, p.MoveRequested, p.RestartRequested, p.RestartedIn = nil, nil, false, false, 0
		p.Unverified = &api.Verification{}  // the planner starts the clock
		if p.Secrets != nil && now != nil { // older secret values may have been deleted
			p.Secrets = now.Secrets
		} else {
			p.Secrets = nil
		}
		r.reportDone(n, &p, "%s on %s is restored to version %d", p.Name, title, p.Version)
		all = append(all, p)
	}
	for _, p := range n.Placements {
		if back[p.ID] {
			continue
		}
		if r.isFixed(&p) {
			all = append(all, p)
			continue
		}
		m := r.target.modules[key{p.Module, p.Version}]
		if live := p.Since > 0 && !p.HasEnded(); live && m.Evacuates() {
			r.reportNote(n, "%s on %s was added later, but stays: it holds data, and only the planner can evacuate it", p.Name, title)
			all = append(all, p)
			continue
		} else if live && m.Commands().Forget != nil {
			p.Forget = &api.Forget{EndedAt: r.at, Hostname: n.Hostname, Address: n.Address}
		}
		p.Abandoned = p.Abandoned || !p.HasEnded() && HasData(&p, m) // so that it is listed
		if p.StopCheck = nil; p.InDeclaration() {
			p.State, p.AsOf, p.Replaces = api.PlacementRemoved, next, ""
			r.reportDone(n, &p, "%s on %s is removed: it was added later", p.Name, title)
		} else if p.IsSuspended() {
			p.State = api.PlacementRemoved
			r.reportDone(n, &p, "%s on %s is canceled: it was reserved later", p.Name, title)
		}
		lifecycle.AdvancePlacement(&p, lifecycle.RemovePlacement)
		all = append(all, p)
	}
	if len(was.Variables) > 0 {
		variables := maps.Clone(was.Variables)
		maps.Copy(variables, n.Variables)
		n.Variables = variables
	}
	n.Placements, n.IDCounter = all, max(n.IDCounter, was.IDCounter)
}

// restoreRunState takes a placement from its current state to what the older blueprint intended, as of
// generation next. p is its entry in the older blueprint, and now its counterpart, or nil.
func restoreRunState(p, now *api.BlueprintPlacement, next int64) {
	if now == nil {
		now = &api.BlueprintPlacement{RunState: api.RunUnstarted}
	}
	event := lifecycle.RestoreActive
	if p.IsSuspended() {
		event = lifecycle.RestoreSuspended
	}
	p.State, p.RunState, p.Since, p.AsOf = api.PlacementReserved, now.RunState, next, 0
	lifecycle.AdvancePlacement(p, event)
	switch {
	case p.IsStopping():
		p.Since, p.AsOf = now.Since, next
	case p.RunState == api.RunUnstarted:
		p.Since = 0
	case now.Declared():
		p.State = now.State
	}
}

// wasHandedOver reports whether p, of the older blueprint, has since ended after an evacuation or with a
// forget command. now is its counterpart, or nil.
func (r *restorer) wasHandedOver(p, now *api.BlueprintPlacement) bool {
	if now != nil && (!now.HasEnded() || now.Retained) {
		return false
	}
	hasCommand := func(m *module.Module) bool { return m.Evacuates() || m.Commands().Forget != nil }
	return hasCommand(r.old.modules[key{p.Module, p.Version}]) || now != nil && now.Forget != nil ||
		slices.ContainsFunc(r.target.b.Modules, func(m module.Module) bool { return m.Name == p.Module && hasCommand(&m) })
}

// keepKeysRevoked revokes the SSH keys that a module's older versions in b give and its current version
// does not. An agent remembers only the revocations that it has applied.
func (r *restorer) keepKeysRevoked(b *api.Blueprint) {
	b.Rollouts = slices.Clone(b.Rollouts)
	for i := range b.Rollouts {
		rollout := &b.Rollouts[i]
		var left *module.Module // the desired version, unless an earlier restore has replaced it everywhere
		for _, m := range r.target.modules {
			if m.Name == rollout.Module && m.Version <= rollout.To.Version && (left == nil || m.Version > left.Version) {
				left = m
			}
		}
		if left == nil {
			continue
		}
		was, given := rollout.Undone, Keys(left)
		for k := range b.Modules {
			if m := &b.Modules[k]; m.Name == left.Name && m.Version < left.Version {
				given = append(given, Keys(m)...)
			}
		}
		u := Undo(was, left, given)
		if len(u.RevokedKeys) == 0 {
			continue
		}
		rollout.Undone = &u
		for k := range b.Nodes {
			n := &b.Nodes[k]
			changes := func(p api.BlueprintPlacement) bool {
				return p.Module == left.Name && p.InDeclaration() && RevokesDifferently(was, &u, VersionIn(b, &p))
			}
			if n.State != api.NodeDecommissioned && slices.ContainsFunc(n.Placements, changes) {
				r.bumpGeneration(n)
			}
		}
	}
}

// outdateAnswers keeps the planner from relying on what applications said before the restore.
func (r *restorer) outdateAnswers(b *api.Blueprint) {
	for i := 0; len(r.bumped) > 0 && i < len(b.Nodes); i++ {
		n := &b.Nodes[i]
		for at, p := range n.Placements {
			if p.StopCheck == nil && (p.Evacuation == nil || p.Evacuation.Request == 0) {
				continue
			}
			if p.StopCheck != nil {
				p.StopCheck = nil
				r.bumpGeneration(n)
			}
			if p.Evacuation != nil {
				p.Evacuation = new(*p.Evacuation)
				p.Evacuation.Outdated = true
			}
			n.Placements = slices.Clone(n.Placements)
			n.Placements[at] = p
		}
	}
}

// counterpart returns the node's current version of p: the placement with the same ID
// or, for a per-node or per-disk module, its successor.
func counterpart(n *api.BlueprintNode, p *api.BlueprintPlacement) (found *api.BlueprintPlacement) {
	for i := range n.Placements {
		now := &n.Placements[i]
		switch {
		case now.ID == p.ID:
			return now
		case p.Kind != api.PlacementService && now.Module == p.Module && now.Disk == p.Disk && !now.HasEnded():
			found = now
		}
	}
	return found
}

// bumpGeneration returns the generation number of the node's next declaration,
// allocating it on first use.
func (r *restorer) bumpGeneration(n *api.BlueprintNode) int64 {
	if !r.bumped[n.ID] {
		n.Generation, r.bumped[n.ID] = max(n.Generation, r.floors[n.ID])+1, true
	}
	return n.Generation
}

// cancelOrphanedMoves cancels the moves whose replacement was removed.
func (r *restorer) cancelOrphanedMoves(b *api.Blueprint) {
	replaced := map[string]bool{}
	for i := range b.Nodes {
		for _, p := range b.Nodes[i].Placements {
			if p.Replaces != "" && !p.HasEnded() {
				replaced[p.Replaces] = true
			}
		}
	}
	for i := range b.Nodes {
		n := &b.Nodes[i]
		own := false
		for at, p := range n.Placements {
			if p.State != api.PlacementMoving || replaced[p.ID] || p.Guest != "" {
				continue
			}
			if !own {
				n.Placements, own = slices.Clone(n.Placements), true
			}
			n.Placements[at].State, n.Placements[at].Since = api.PlacementPlaced, r.bumpGeneration(n) // the source of a live move gets a different declaration
			r.reportDone(n, &p, "%s stays on %s: its replacement was removed", p.Name, api.NodeTitle(n.ID, n.Hostname, ""))
		}
	}
}
