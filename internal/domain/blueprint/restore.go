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

// Restore returns a successor of the current blueprint (target) that has the placements of an older
// blueprint (old), and a report of the changes. The arguments id, at and reason become the new
// blueprint's ID, creation time and reason. Each changed node gets a declaration generation above
// floors[nodeID], the newest that its agent may have received.
//
// Some things are not rolled back. Nodes that joined later or are out of service are unchanged, and no
// placement is assumed gone until its agent confirms that. Restore does not remove a placement whose
// module must first move its data away (evacuate it). Nor does it bring back a placement that its
// application has dropped through the module's evacuate or forget command. It does not move a
// placement that must not run twice, because that takes a stop and a start in separate blueprints.
func Restore(
	old, target *api.Blueprint, id string, at time.Time, reason string, floors map[string]int64,
) (api.Blueprint, api.PlanReport) {
	b, report := restore(old, target, id, at, reason, floors, nil)

	// Some modules must not run more than a set number of copies. Find those that would now exceed the
	// limit of either their desired or their restored version. Then restore again, leaving those modules
	// as they are.
	restored := map[string]copyLimit{}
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
			text := fmt.Sprintf("%s keeps its current nodes and version: it must not run twice, and %s may be running",
				name, s.Beside)
			notes = append(notes, api.PlanLine{Module: name, Text: text})
		}
	}
	if len(fixed) > 0 {
		b, report = restore(old, target, id, at, reason, floors, fixed)
		report.Notes = append(notes, report.Notes...)
	}
	return b, report
}

// restore is like Restore, but does not check whether a module would run too many copies. The argument
// fixed names the modules whose placements it leaves as they are in target.
func restore(
	old, target *api.Blueprint, id string, at time.Time, reason string, floors map[string]int64, fixed []string,
) (api.Blueprint, api.PlanReport) {
	r := &restorer{
		fixed:  fixed,
		floors: floors,
		bumped: map[string]bool{},
		report: api.PlanReport{Parent: target.ID, Blueprint: id},
		old:    NewRenderer(old),
		target: NewRenderer(target),
		at:     at,
	}
	b := api.Blueprint{
		ID:                 id,
		Parent:             target.ID,
		CreatedAt:          at,
		Reason:             reason,
		Nodes:              slices.Clone(target.Nodes),
		Rollouts:           target.Rollouts,
		Guests:             target.Guests,
		DNS:                cmp.Or(target.DNS, old.DNS),
		LastOverlayAddress: target.LastOverlayAddress,
	}
	r.noteGuests(old, target) // tells the operator that virtual machines are not restored
	for i := range b.Nodes {
		n := &b.Nodes[i]
		title := api.NodeTitle(n.ID, n.Hostname, "")
		switch oldNode := r.old.nodes[n.ID]; {
		case n.State != api.NodeInService && n.State != api.NodeInitializing:
			r.reportNote(n, "node %s is %s; leaving it unchanged", title, n.State)
		case oldNode == nil:
			r.reportNote(n, "node %s joined later; leaving it unchanged", title)
		case !slices.EqualFunc(r.intendedPlacements(oldNode), r.intendedPlacements(n), sameIntent):
			r.restoreNode(oldNode, n)
		}
	}
	r.cancelOrphanedMoves(&b)
	r.outdateAnswers(&b)
	b.Modules = UsedModules(&b, old.Modules, target.Modules)
	b.Groups = UsedGroups(b.Nodes, old.Groups, target.Groups)
	r.keepKeysRevoked(&b)
	// Give the DNS zone and the overlay's peer list new versions if their content has changed.
	VersionShared(target, &b, nil)
	return b, r.report
}

// A restorer holds the state of one call of restore.
type restorer struct {
	fixed  []string         // names of the modules that are not restored
	floors map[string]int64 // by node ID, the newest generation that the agent may have received
	bumped map[string]bool  // nodes that have a new generation
	report api.PlanReport

	old, target *Renderer
	at          time.Time
}

func (r *restorer) reportNote(n *api.BlueprintNode, format string, args ...any) {
	r.report.Notes = append(r.report.Notes, api.PlanLine{Node: n.ID, Text: fmt.Sprintf(format, args...)})
}

func (r *restorer) reportDone(n *api.BlueprintNode, p *api.BlueprintPlacement, format string, args ...any) {
	line := api.PlanLine{Node: n.ID, Module: p.Module, Placement: p.ID, Text: fmt.Sprintf(format, args...)}
	r.report.Done = append(r.report.Done, line)
}

// intendedPlacements returns the placements that a node should have, whether they are
// running or suspended, sorted by ID. It omits those that a restore leaves alone; see isFixed.
func (r *restorer) intendedPlacements(n *api.BlueprintNode) (all []api.BlueprintPlacement) {
	for _, p := range n.Placements {
		if !p.HasEnded() && !r.isFixed(&p) {
			all = append(all, p)
		}
	}
	return sortedByID(all)
}

// isFixed reports whether the restore leaves p as it is in the target blueprint. That is so for
// the placement of a virtual machine (a guest), and for the modules in r.fixed.
func (r *restorer) isFixed(p *api.BlueprintPlacement) bool {
	return p.Guest != "" || slices.Contains(r.fixed, p.Module)
}

// sameIntent reports whether two placements have the same ID, version and disks, and are both running
// or both suspended. It ignores how far their node has got in applying them.
func sameIntent(a, b api.BlueprintPlacement) bool {
	sameVersion := a.ID == b.ID && a.Version == b.Version
	sameDisks := a.Disk == b.Disk && a.Transient == b.Transient
	return sameVersion && sameDisks && a.IsSuspended() == b.IsSuspended()
}

// restoreNode gives node n the placements that it had in the older blueprint, where it is oldNode,
// and removes the placements that were added since.
func (r *restorer) restoreNode(oldNode, n *api.BlueprintNode) {
	title := api.NodeTitle(n.ID, n.Hostname, "")
	generation := r.bumpGeneration(n)
	var all []api.BlueprintPlacement
	restored := map[string]bool{} // by placement ID
	for _, p := range r.intendedPlacements(oldNode) {
		current := counterpart(n, &p)
		if r.wasHandedOver(&p, current) {
			r.reportNote(n, "%s on %s is not restored: the application has given up its data", p.Name, title)
			continue
		}
		// The older blueprint's decisions to abandon data, and its requests that the application evacuate
		// the placement or agree to a stop, no longer apply.
		p.Abandoned, p.AbandonedFor, p.AbandonedPath = false, 0, false
		p.Evacuation, p.StopCheck = nil, nil
		if current != nil {
			p.ID, p.Name, p.Evacuation = current.ID, current.Name, current.Evacuation
		}
		restored[p.ID] = true
		if current != nil && !current.HasEnded() && sameIntent(p, *current) {
			all = append(all, *current)
			continue
		}
		p.Replaces = ""
		restoreRunState(&p, current, generation)
		p.Progress, p.Flaps = nil, nil
		p.MoveRequested, p.RestartRequested, p.RestartedIn = false, false, 0
		p.Unverified = &api.Verification{} // the planner sets StartedAt
		keepInputs(&p, current)
		r.reportDone(n, &p, "%s on %s is restored to version %d", p.Name, title, p.Version)
		all = append(all, p)
	}
	for _, p := range n.Placements {
		if restored[p.ID] {
			continue
		}
		if !r.isFixed(&p) {
			r.removeAddedLater(n, &p)
		}
		all = append(all, p)
	}

	// The restored versions may use labels or values that the current ones do not.
	if len(oldNode.Variables) > 0 {
		variables := maps.Clone(oldNode.Variables)
		maps.Copy(variables, n.Variables)
		n.Variables = variables
	}
	n.Placements = all
	n.IDCounter = max(n.IDCounter, oldNode.IDCounter)
}

// keepInputs gives p, a placement of the older blueprint, the inputs that it has in the target blueprint, where it
// is current or, if that is nil, missing. Older secrets may have been deleted, and older values may grant access
// that has been revoked.
func keepInputs(p, current *api.BlueprintPlacement) {
	current = cmp.Or(current, new(api.BlueprintPlacement))
	p.Secrets, p.Changes = current.Secrets, current.Changes
	p.Keys, p.Unselected, p.Reselected = current.Keys, current.Unselected, current.Reselected
	p.Dependents, p.Unlisted = nil, ""
	for name, value := range current.Inputs {
		p.SetInput(name, value)
	}
}

// removeAddedLater ends p, a placement of node n that the older blueprint does not have. It modifies p
// in place, so p must be a copy. It leaves p unchanged if its data would have to be moved away first.
func (r *restorer) removeAddedLater(n *api.BlueprintNode, p *api.BlueprintPlacement) {
	title := api.NodeTitle(n.ID, n.Hostname, "")
	m := r.target.modules[key{p.Module, p.Version}]
	hasStarted := p.Since > 0 && !p.HasEnded()
	if hasStarted && m.Evacuates() {
		r.reportNote(n,
			"%s on %s was added later, but stays: it holds data, and only the planner can evacuate it", p.Name, title)
		return
	}
	if hasStarted && m.Commands().Forget != nil {
		// Have the module's forget command tell the application that this member is gone.
		p.Forget = &api.Forget{EndedAt: r.at, Hostname: n.Hostname, Address: n.Address}
	}
	if !p.HasEnded() && HasData(p, m) {
		p.Abandoned = true // so that its data is listed as left behind
	}
	p.StopCheck = nil
	if p.InDeclaration() {
		p.State, p.Replaces = api.PlacementRemoved, ""
		p.AsOf = r.bumpGeneration(n)
		r.reportDone(n, p, "%s on %s is removed: it was added later", p.Name, title)
	} else if p.IsSuspended() {
		p.State = api.PlacementRemoved
		r.reportDone(n, p, "%s on %s is canceled: it was reserved later", p.Name, title)
	}
	lifecycle.AdvancePlacement(p, lifecycle.RemovePlacement)
}

// restoreRunState sets the state and generations of p, a placement copied from the older blueprint.
// The argument current is the same placement in the target blueprint, or nil. p starts from its run
// state, and moves to running or suspended as the older blueprint intended. The argument generation is
// that of the node's new declaration.
func restoreRunState(p, current *api.BlueprintPlacement, generation int64) {
	if current == nil {
		current = &api.BlueprintPlacement{RunState: api.RunUnstarted}
	}
	event := lifecycle.RestoreActive
	if p.IsSuspended() {
		event = lifecycle.RestoreSuspended
	}
	p.State, p.RunState = api.PlacementReserved, current.RunState
	p.Since, p.AsOf = generation, 0
	lifecycle.AdvancePlacement(p, event)
	switch {
	case p.IsStopping():
		p.Since, p.AsOf = current.Since, generation
	case p.RunState == api.RunUnstarted:
		p.Since = 0
	case current.Declared():
		p.State = current.State
	}
}

// wasHandedOver reports whether p, a placement of the older blueprint, has since ended and its
// module has an evacuate or forget command. The application then no longer counts p as a member, so
// p must not be restored. The argument current is the same placement in the target blueprint, or nil.
func (r *restorer) wasHandedOver(p, current *api.BlueprintPlacement) bool {
	if current != nil && (!current.HasEnded() || current.Retained) {
		return false
	}
	hasCommand := func(m *module.Module) bool { return m.Evacuates() || m.Commands().Forget != nil }
	if current != nil && current.Forget != nil {
		return true
	}
	return hasCommand(r.old.modules[key{p.Module, p.Version}]) ||
		slices.ContainsFunc(r.target.b.Modules, func(m module.Module) bool { return m.Name == p.Module && hasCommand(&m) })
}

// keepKeysRevoked keeps the restored blueprint b from granting SSH keys again that a module's
// current version has removed. It records those keys on the module's rollout. The agents cannot be
// relied on for this, because each remembers only the revocations that it has applied.
func (r *restorer) keepKeysRevoked(b *api.Blueprint) {
	b.Rollouts = slices.Clone(b.Rollouts)
	for i := range b.Rollouts {
		rollout := &b.Rollouts[i]
		// Find the module's current version. Normally that is the version that the rollout leads to, but an
		// earlier restore may have replaced it on every node. So take the newest version in the target
		// blueprint that is not newer than the rollout's.
		var current *module.Module
		for _, m := range r.target.modules {
			if m.Name != rollout.Module || m.Version > rollout.To.Version {
				continue
			}
			if current == nil || m.Version > current.Version {
				current = m
			}
		}
		if current == nil {
			continue
		}
		previous, olderKeys := rollout.Undone, Keys(current)
		for k := range b.Modules {
			if m := &b.Modules[k]; m.Name == current.Name && m.Version < current.Version {
				olderKeys = append(olderKeys, Keys(m)...)
			}
		}
		// Work out which keys of the older versions must stay revoked.
		u := Undo(previous, current, olderKeys)
		if len(u.RevokedKeys) == 0 {
			continue
		}
		rollout.Undone = &u
		// Give a new declaration to each node on which that changes the granted keys.
		for k := range b.Nodes {
			n := &b.Nodes[k]
			keysChange := func(p api.BlueprintPlacement) bool {
				return p.Module == current.Name && p.InDeclaration() && RevokesDifferently(previous, &u, VersionIn(b, &p))
			}
			if n.State != api.NodeDecommissioned && slices.ContainsFunc(n.Placements, keysChange) {
				r.bumpGeneration(n)
			}
			r.replaceRevokedKeys(b, n, rollout)
		}
	}
}

// replaceRevokedKeys gives the placements on node n of the restored blueprint b the SSH keys that replace those
// which the rollout keeps revoked. The planner would do that too, but a restore pauses it.
func (r *restorer) replaceRevokedKeys(b *api.Blueprint, n *api.BlueprintNode, rollout *api.Rollout) {
	for at, p := range n.Placements {
		if p.Module != rollout.Module || p.Version >= rollout.Undone.Version || !p.InDeclaration() {
			continue
		}
		m := VersionIn(b, &p)
		variable := func(name string) string { return n.Variables[name] }
		keys := KeyChange{Current: m, Wanted: m, Undone: rollout.Undone, Variable: variable}.Apply(&p)
		if keys != p.Keys {
			n.Placements = slices.Clone(n.Placements) // the slice may be shared with the target blueprint
			n.Placements[at].Keys = keys
			r.bumpGeneration(n)
		}
	}
}

// outdateAnswers invalidates what applications have answered when asked whether a placement may stop
// (ok_to_stop) or has moved its data away (an evacuation). Those answers assumed the placements from
// before the restore. It does nothing if the restore has changed no node.
func (r *restorer) outdateAnswers(b *api.Blueprint) {
	if len(r.bumped) == 0 {
		return
	}
	for i := range b.Nodes {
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
			n.Placements = slices.Clone(n.Placements) // the slice may be shared with the target blueprint
			n.Placements[at] = p
		}
	}
}

// counterpart returns the placement of node n that corresponds to p, a placement of an older
// blueprint, or nil. That is the placement with the same ID. For a per-node or per-disk module, it
// may also be a later placement of the module on the same node and disk.
func counterpart(n *api.BlueprintNode, p *api.BlueprintPlacement) (found *api.BlueprintPlacement) {
	for i := range n.Placements {
		current := &n.Placements[i]
		if current.ID == p.ID {
			return current
		}
		sameSlot := current.Module == p.Module && current.Disk == p.Disk
		if sameSlot && p.Kind != api.PlacementService && !current.HasEnded() {
			found = current
		}
	}
	return found
}

// bumpGeneration returns the generation number of the node's next declaration,
// allocating it on first use.
func (r *restorer) bumpGeneration(n *api.BlueprintNode) int64 {
	if !r.bumped[n.ID] {
		n.Generation = max(n.Generation, r.floors[n.ID]) + 1
		r.bumped[n.ID] = true
	}
	return n.Generation
}

// cancelOrphanedMoves keeps a moving placement where it is, if the restore has removed the placement
// that was to replace it.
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
		isCopied := false
		for at, p := range n.Placements {
			if p.State != api.PlacementMoving || replaced[p.ID] || p.Guest != "" {
				continue
			}
			if !isCopied {
				n.Placements, isCopied = slices.Clone(n.Placements), true
			}
			n.Placements[at].State = api.PlacementPlaced
			// A placement's resources can differ while it is being moved, so the node needs a new declaration.
			n.Placements[at].Since = r.bumpGeneration(n)
			r.reportDone(n, &p, "%s stays on %s: its replacement was removed", p.Name, api.NodeTitle(n.ID, n.Hostname, ""))
		}
	}
}
