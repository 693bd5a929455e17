package planner

import (
	"cmp"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/membership"
)

// A ChangePreview holds the plans that would follow a change, and its impact.
type ChangePreview struct {
	api.PlanPreview
	Impact api.ImpactPreview
}

// PreviewChange previews the hypothetical change w. For most changes, it learns what moves, stops or
// ends by running the planner on a changed copy of the given input. It returns an *api.Problem if the
// change is invalid.
func PreviewChange(before Input, w WhatIf) (d ChangePreview, err error) {
	if w.Window != nil {
		before.Window = *w.Window
	}
	c := &change{
		WhatIf:     w,
		before:     before,
		after:      before,
		nodes:      setOf(w.Nodes),
		disks:      setOf(w.Disks),
		modules:    setOf(w.RemoveModules),
		placements: setOf(w.Placements),
	}
	if w.Event == WhatIfReboot && !w.Force {
		c.findFirstTurn()
	}
	// Apply the change to c.after.
	if err := c.assumeRequests(); err != nil {
		return d, err
	}
	if err := Assume(&c.after, c.WhatIf); err != nil {
		return d, err
	}
	for i := range w.AddModules {
		c.modules[w.AddModules[i].Name] = true
	}
	for i := range before.Modules {
		if m := &before.Modules[i]; c.isRolledOutTo(m) {
			c.modules[m.Name] = true
		}
	}
	for _, r := range cmp.Or(before.Parent, new(api.Blueprint)).Rollouts {
		if r.ID == w.Undo {
			c.modules[r.Module] = true
		}
	}
	switch {
	case w.IsZero():
		d.PlanPreview = Preview(c.after)
	case w.Event == WhatIfCutPower, w.Event == WhatIfReboot && w.Force:
		d.Impact = c.describeNodes(append(c.stopAll(), QuorumImpacts(before, w.Nodes)...))
	case w.Event == WhatIfRevoke:
		d.Impact = c.describeNodes(RevocationImpacts(before, w.Nodes, w.Provider))
	case w.Event == WhatIfUnserve: // losing its boot records affects a node only at its next boot
		d.Impact.Nodes = c.describeNodes(nil).Nodes
	case w.Event == lifecycle.Disable:
		d.Impact = c.describeNodes(append(c.disableImpacts(), QuorumImpacts(before, w.Nodes)...))
	default:
		d = c.simulate()
	}
	d.Report.Refused = append(d.Report.Refused, DescribeOwnConflicts(c.after)...)
	return d, nil
}

// A change is a hypothetical change while its impact is worked out.
type change struct {
	WhatIf
	before, after Input
	// The targets of the change, by ID or, for modules, by name.
	nodes, disks, modules, placements map[string]bool

	health     api.FleetHealth   // read on first use
	existing   map[string]placed // the placements that have not ended before the change, by ID
	outcome    map[string]placed // the placements that have not ended once the plans converge
	replacedBy map[string]string // maps the ID of a placement to that of its replacement
	final      *api.Blueprint    // the last blueprint of the simulation
	baseline   *baseline         // see withoutChange
	abandoned  map[string]bool   // IDs of the placements that leave without their data

	// What restartedByChange has found, by node, and its renderers of the first and the last blueprint.
	restarted                 map[string]map[string]bool
	renderBefore, renderAfter *blueprint.Renderer
}

// A placed is a placement with the ID of its node.
type placed struct {
	node string
	*api.BlueprintPlacement
}

// isRolledOutTo reports whether a change of a secret or of a hostname is rolled out to placements of m on
// any node. For a hostname, that is so if a list of placements, such as peers.addresses, restarts or reloads m,
// because the list may include the renamed node.
func (c *change) isRolledOutTo(m *module.Module) bool {
	if c.Secret == "" && c.Hostname == "" {
		return false
	}
	var all []*module.Module
	var neighbors []resource.Resource
	for i := range c.before.Modules {
		other := &c.before.Modules[i]
		all = append(all, other)
		if other.Name != m.Name {
			neighbors = append(neighbors, other.SampleWorkloads()...)
		}
	}
	pinned := findInputs(*m, neighbors, findClusterSecrets(slices.Values(all))).pinned
	return slices.Contains(pinned, resource.SecretPrefix+c.Secret) || c.Hostname != "" && slices.ContainsFunc(pinned, api.IsListInput)
}

// unpacedReaders returns the modules that get the new value of c.Secret on all nodes at once, without a
// rollout. muster does not restart them, but their programs may react to the new value by
// themselves.
func (c *change) unpacedReaders() (names []string) {
	if c.Secret == "" {
		return nil
	}
	for i := range c.before.Modules {
		if m := &c.before.Modules[i]; slices.Contains(m.Secrets(), c.Secret) && !c.isRolledOutTo(m) {
			names = append(names, m.Name)
		}
	}
	return names
}

// ownReaders returns the nodes that use c.Secret in resources declared directly on the node, not by a
// module. Each entry lists those resources, and the resources that restart or reload when they change.
// The disruption budget does not limit such restarts.
func (c *change) ownReaders() (all []api.NodeImpact) {
	if c.Secret == "" {
		return nil
	}
	for i := range c.before.Nodes {
		n := &c.before.Nodes[i]
		var readers, restarted []resource.Ref
		for j := range n.Own {
			if d := (resource.Declaration{Resources: n.Own[j : j+1]}); slices.Contains(d.Secrets(), c.Secret) {
				readers = append(readers, n.Own[j].Ref())
			}
		}
		graph := resource.NewGraph(&resource.Declaration{Resources: n.Own})
		for _, own := range n.Own {
			if slices.ContainsFunc(graph.Triggers(own.Ref()), func(r resource.Ref) bool { return slices.Contains(readers, r) }) {
				restarted = append(restarted, own.Ref())
			}
		}
		if len(readers) > 0 && !(&node{input: n}).hasLeftFleet() {
			all = append(all, api.NodeImpact{ID: n.ID, Name: n.shortName(), Changed: append(readers, restarted...)})
		}
	}
	return all
}

// stopAll returns the impact of stopping everything that still runs on the nodes that the change names.
func (c *change) stopAll() []api.Impact {
	return sumEffects(c.before, func(n *node, _ *api.BlueprintPlacement, _ *module.Module) effect {
		e := stopsAtOnce(c.nodes[n.planned.ID])
		e.atOnce = e.atOnce && c.Force
		return e
	})
}

// disableImpacts returns the impact of disabling the nodes. Placements that use a grant, which is an
// account of the node at another service, stop working. The others keep running, but the planner can
// no longer count on them.
func (c *change) disableImpacts() []api.Impact {
	return sumEffects(c.before, func(n *node, _ *api.BlueprintPlacement, m *module.Module) effect {
		if c.nodes[n.planned.ID] && !usesGrant(m, "") {
			return effect{fate: fateUnmanaged}
		}
		return stopsAtOnce(c.nodes[n.planned.ID])
	})
}

// isLoss reports whether the change ends placements at once, as an expunge does, instead of leaving
// that to the planner.
func (c *change) isLoss() bool { return assumedPolicies[c.Event] == api.PolicyExpunged }

// concerns reports whether the change targets placement pl, or its node, disk or module. Whatever
// the simulation does to other placements is not attributed to the change.
func (c *change) concerns(nodeID string, pl *api.BlueprintPlacement) bool {
	onTarget := c.nodes[nodeID] || c.disks[pl.Disk] || c.disks[pl.Transient]
	return onTarget || c.modules[pl.Module] || c.placements[pl.ID]
}

// assumeAbandoned marks in c.after the placements' data that the operator would agree to lose by
// confirming the change, so that the simulated planner may remove those placements. all holds the data
// that the review of the change has found.
func (c *change) assumeAbandoned(all []blueprint.Abandonment) {
	for _, d := range c.dataOnTargets() {
		if slices.Contains(c.AbandonData, d.Module) && !c.isLoss() {
			all = append(all, blueprint.Abandonment{PlacementData: d})
		}
	}
	if pl, isLive := livePlacementsByID(c.before.Parent)[c.Release]; isLive {
		all = append(all, Releasable(c.before, pl.Module, api.ReleaseDataRequest{Placement: pl.ID})...)
		c.modules[pl.Module] = true
	}
	if b := c.after.Parent; len(all) > 0 {
		next, _ := blueprint.Abandon(b, b.ID, b.CreatedAt, all)
		c.after.Parent = &next
	}
	c.abandoned = map[string]bool{}
	for id, pl := range livePlacementsByID(c.after.Parent) {
		c.abandoned[id] = pl.Abandoned
	}
}

// dataOnTargets returns the data that placements keep on the nodes and disks that the change names.
func (c *change) dataOnTargets() (all []api.PlacementData) {
	for i := range c.before.Nodes {
		n := &c.before.Nodes[i]
		if c.nodes[n.ID] || slices.ContainsFunc(n.Disks, func(d Disk) bool { return c.disks[d.ID] }) {
			isElsewhere := func(d api.PlacementData) bool { return !c.nodes[d.Node] && !c.disks[d.Disk] && !d.AnyDisk }
			onNode := blueprint.ProtectedData(c.before.Parent, n.ID, "")
			all = append(all, slices.DeleteFunc(onNode, isElsewhere)...)
		}
	}
	return all
}

// simulate runs the planner until the fleet converges after the change, and derives the impact from
// the difference between the placements before and after.
func (c *change) simulate() (d ChangePreview) {
	var review Review
	if c.Event == "" {
		review = ReviewChange(c.before, c.after)
	}
	c.assumeAbandoned(review.Abandoned)
	c.replacedBy = map[string]string{}
	batches := newBatchCounter(c.before.Parent)
	d.PlanPreview = simulate(c.after, func(b *api.Blueprint) {
		c.final = b
		batches.add(b)
		for i := range b.Nodes {
			for at := range b.Nodes[i].Placements {
				if pl := &b.Nodes[i].Placements[at]; pl.Replaces != "" && !pl.HasEnded() {
					c.replacedBy[pl.Replaces] = pl.ID
				}
			}
		}
	})
	c.existing, c.outcome = livePlacementsByID(c.before.Parent), livePlacementsByID(c.final)
	c.pairRepinned()

	// Work out the impact on each module.
	var impacts []api.Impact
	if c.isLoss() {
		impacts = LossImpacts(c.before, c.Nodes, c.Disks)
	} else {
		planned := c.plannedEffects()
		impacts = sumEffects(c.before, func(n *node, pl *api.BlueprintPlacement, m *module.Module) effect {
			if e := planned(n, pl, m); !c.happensAnyway(pl, e.fate) {
				return e
			}
			return effect{}
		})
	}
	impacts = c.addStarts(impacts)
	for _, impact := range impacts {
		e := impact.Effect
		if e == nil {
			continue
		}
		e.StaysStopped = c.Request == api.RequestStop
		e.Minimum = 0 // the change may remove the module, or set another minimum
		if m := module.Find(c.after.Modules, impact.Module); m != nil {
			b := cmp.Or(c.after.Parent, new(api.Blueprint))
			e.Minimum = minimumOf(m, b, findStoppedGuests(b), func() []api.BlueprintNode { return b.Nodes })
		}
	}
	if c.Event == "" && len(c.placements) == 0 {
		batches.addEstimates(c.after, impacts, d.Final == nil)
	}
	if c.isLoss() {
		impacts = append(impacts, quorumImpacts(&c.before, c.nodes, (*membership.Quorum).ExpungeImpacts)...)
	}
	if c.isLoss() || c.Event == lifecycle.GracefulRemove {
		for _, data := range c.dataOnTargets() {
			isListed := data.Reported && c.isLoss() // by LossImpacts
			if data.Ended && !isListed {            // a removed module has left it behind
				impacts = append(impacts, api.Impact{Module: data.Module, Data: []api.PlacementData{data}})
			}
		}
	}
	d.Impact = c.describeNodes(impacts)
	d.Impact.Include(review.Impacts)
	d.Impact.Notes = append(d.Impact.Notes, c.secondCopyNotes()...)
	c.addOrders(&d.Impact)

	// Add what remains blocked or pending in the end.
	if d.Final == nil {
		d.Impact.Unchecked = append(d.Impact.Unchecked,
			fmt.Sprintf("what follows the plan's first %d steps", maxPreviewSteps))
	} else {
		c.addOutlook(&d.Impact, d.Final)
	}
	if c.Event == WhatIfReboot && !c.addRebootOutlook(&d.Impact, impacts) {
		return ChangePreview{Impact: d.Impact}
	}
	return d
}

// addRebootOutlook adds to p what the reboot rollout would wait for, and which nodes it would take
// first or leave out. It reports whether the simulated steps are worth showing. They cover only the
// first node's turn, and so would mislead if there are more nodes or that turn cannot begin.
func (c *change) addRebootOutlook(p *api.ImpactPreview, impacts []api.Impact) (showSteps bool) {
	if window := c.before.Window; window.Closed {
		p.Blocked = append(p.Blocked,
			"the maintenance window is "+window.String()+"; only a rollback or a repair goes on before then")
	}
	turnWait, leftOut := c.checkTurns()
	if turnWait != "" {
		p.Blocked = append(p.Blocked, turnWait)
	}
	p.Notes = append(p.Notes, leftOut...)
	if len(c.nodes) <= 1 {
		return turnWait == ""
	}
	if turnWait == "" && !slices.ContainsFunc(impacts, isHeldBack) {
		// A rollout does not wait for a node that is slow to download its updates or to answer.
		p.Notes = append(p.Notes, c.nodeNames()[c.Nodes[0]]+" will go first, unless another node is ready sooner")
	}
	p.Unchecked = append(p.Unchecked,
		"where replicas move, and whether the budget allows each turn: that is decided as each node takes its turn")
	return false
}

// checkTurns returns why the first node of a reboot cannot begin its turn now, or "". leftOut has a
// note for each later node that the rollout would skip. Neither result can be taken from the simulation,
// because that assumes that the first turn has already begun.
func (c *change) checkTurns() (wait string, leftOut []string) {
	in := c.before
	rr := &rebootRollout{plan: loadPlan(&in, newInvalidDeclarations()), rollout: new(api.Rollout)}
	for i, id := range c.Nodes {
		n := rr.findNode(id)
		if n == nil {
			continue
		}
		reason := rr.deferral(n).Describe()
		if i == 0 && reason == "" {
			reason = rr.fleetBudgetBlocker(n)
		}
		switch {
		case reason == "":
		case i > 0 && c.Groups[id] < len(c.Order):
			leftOut = append(leftOut, n.input.shortName()+" will hold up the groups after "+c.Order[c.Groups[id]]+": "+reason)
		case i == 0:
			wait = "node " + n.title() + " cannot begin its turn yet: " + reason
		default:
			leftOut = append(leftOut,
				n.input.shortName()+" will be left out, unless this changes before the others are done: "+reason)
		}
	}
	return wait, leftOut
}

// pairRepinned handles a module that names its nodes (Place.Pinned), and whose new version names other
// nodes. It records each new placement as the replacement of one that ends, so that the preview shows a
// move. It skips modules with data, because their new placements start without the old ones' data.
func (c *change) pairRepinned() {
	for _, m := range c.AddModules {
		if len(m.Place.Pinned) == 0 || m.HoldsData() {
			continue
		}
		// onlyIn returns the IDs of the module's placements that are in a but not in b.
		onlyIn := func(a, b map[string]placed) []string {
			return slices.DeleteFunc(sortedKeys(a), func(id string) bool {
				return a[id].Module != m.Name || b[id].node != ""
			})
		}
		ended, started := onlyIn(c.existing, c.outcome), onlyIn(c.outcome, c.existing)
		for i := range min(len(ended), len(started)) {
			c.replacedBy[ended[i]] = cmp.Or(c.replacedBy[ended[i]], started[i])
		}
	}
}

// livePlacementsByID returns the placements of b that have not ended. b may be nil.
func livePlacementsByID(b *api.Blueprint) map[string]placed {
	all := map[string]placed{}
	if b == nil {
		return all
	}
	for i := range b.Nodes {
		for at := range b.Nodes[i].Placements {
			if pl := &b.Nodes[i].Placements[at]; !pl.HasEnded() {
				all[pl.ID] = placed{b.Nodes[i].ID, pl}
			}
		}
	}
	return all
}

func (c *change) nodeNames() map[string]string {
	names := make(map[string]string, len(c.before.Nodes))
	for i := range c.before.Nodes {
		names[c.before.Nodes[i].ID] = c.before.Nodes[i].shortName()
	}
	return names
}

// plannedEffects returns a function that finds the effect on a placement by comparing it with the
// end of the simulation.
func (c *change) plannedEffects() effectFunc {
	names := c.nodeNames()
	stranded := map[string]bool{} // in a reboot, the modules that could not move off the first node
	for _, pl := range c.outcome {
		if c.Event == WhatIfReboot && pl.node == c.Nodes[0] {
			stranded[pl.Module] = true
		}
	}
	disruptiveRequests := []api.PlacementRequest{api.RequestMove, api.RequestRestart, api.RequestStop}
	return func(n *node, pl *api.BlueprintPlacement, m *module.Module) (e effect) {
		final, remains := c.outcome[pl.ID]
		if !c.concerns(n.planned.ID, pl) {
			if c.editsOnly() && c.restartedByChange(n.planned.ID)[pl.ID] { // it is the neighbor of a changed placement
				return effect{fate: fateRestarts, atOnce: c.Force || final.Since == pl.Since}
			}
			return e
		}
		next, replaced := c.outcome[c.replacedBy[pl.ID]]
		switch {
		case !remains && replaced && !c.abandoned[pl.ID]:
			e.fate, e.to = fateMoves, names[next.node]
		case !remains:
			e.fate = fateEnds
		case c.awaitsTurn(n.planned.ID) && movesOnDrain(pl, m) && !stranded[pl.Module]:
			// Only the first node's turn is simulated. Assume that a module's replicas move off the later
			// nodes too, unless they could not move off the first.
			e.fate = fateMoves
		case c.Reboots(), c.Event == WhatIfReboot && !m.RunsWhileDrained(): // a patch without a reboot only drains
			e.fate, e.inTurn = fateStops, true
		case final.IsSuspended():
			e.fate = fateStops
		case final.Since != pl.Since && pl.Since > 0 && !replaced:
			e.fate = fateRestarts
			isEdit := c.editsOnly() && final.RestartedIn == pl.RestartedIn
			if isEdit && !c.restartedByChange(n.planned.ID)[pl.ID] {
				e.fate = fateChanges
			}
		case c.placements[pl.ID] && slices.Contains(disruptiveRequests, c.Request),
			replaced,
			c.Event == lifecycle.GracefulRemove,
			c.Event == lifecycle.Quiesce && !m.RunsWhileDrained(),
			c.modules[pl.Module] && c.isOutdated(pl):
			// The change asks for something that has not happened by the end.
			e.fate = fateWaits
		case c.Event == lifecycle.Quiesce && c.Force && m.Minimum() > 0:
			// The placement keeps running on the drained node, but no longer counts toward its module's
			// minimum of available placements. A forced drain goes ahead even if that minimum is then missed.
			return effect{fate: fateKept}
		}
		if c.Event == WhatIfReboot && len(c.nodes) > 1 {
			e.to = "" // the destination may be a node whose own reboot is still to come
		}
		e.atOnce = c.Force && e.fate != fateStays && e.fate != fateWaits
		return e
	}
}

// isOutdated reports whether a placement still lacks the desired version at the end of the
// simulation, or its module is no longer desired.
func (c *change) isOutdated(pl *api.BlueprintPlacement) bool {
	m := module.Find(c.after.Modules, pl.Module)
	return m == nil || m.Version != c.outcome[pl.ID].Version
}

// addStarts adds to impacts the placements that start anew, rather than as the destination of a move.
func (c *change) addStarts(impacts []api.Impact) []api.Impact {
	names := c.nodeNames()
	moved := map[string]bool{} // IDs of the destinations
	for old, id := range c.replacedBy {
		// The replacement of a placement that is lost, or whose data is abandoned, starts anew.
		if _, remains := c.outcome[old]; remains || !c.isLoss() && !c.abandoned[old] {
			moved[id] = true
		}
	}
	for _, id := range sortedKeys(c.outcome) {
		pl := c.outcome[id]
		if _, existed := c.existing[id]; existed || moved[id] {
			continue
		}
		at := slices.IndexFunc(impacts, func(i api.Impact) bool { return i.Module == pl.Module })
		isOwn := c.Event == "" && c.concerns(pl.node, pl.BlueprintPlacement)
		if at < 0 && !isOwn || c.startsAnyway(pl) {
			continue
		}
		if at < 0 {
			at = len(impacts)
			impacts = append(impacts, c.unaffected(pl.Module))
		}
		e := impacts[at].Effect
		i, _ := slices.BinarySearch(e.Starts, names[pl.node])
		e.Starts = slices.Insert(e.Starts, i, names[pl.node])
	}
	return impacts
}

// unaffected returns the impact on a module whose placements all stay as they are.
func (c *change) unaffected(name string) api.Impact {
	if c.health.Modules == nil {
		c.health = Health(c.before)
	}
	i := api.Impact{Module: name, Effect: &api.Effect{Available: c.health.Modules[name].Healthy}}
	for _, pl := range c.existing {
		if pl.Module == name {
			i.Total++
		}
	}
	return i
}

// describeNodes returns a preview with the given impacts and the nodes that the change names.
func (c *change) describeNodes(impacts []api.Impact) api.ImpactPreview {
	p := api.ImpactPreview{Modules: impacts, Nodes: append(c.ownReaders(), c.ownDiskEffects()...)}
	for i := range c.before.Nodes {
		n := &c.before.Nodes[i]
		if !c.nodes[n.ID] || c.Event == "" {
			continue
		}
		isConnected := (&node{input: n}).isApprovedAndConnected()
		entry := api.NodeImpact{ID: n.ID, Name: n.shortName(), Alive: isConnected && c.Event == lifecycle.Expunge}
		c.addOwnEffects(&entry, n)
		entry.Other = append(entry.Other, c.describeLoss(n)...)
		p.Nodes = append(p.Nodes, entry)
	}
	if names := c.unpacedReaders(); len(names) > 0 {
		p.Unchecked = append(p.Unchecked, "whether the new value interrupts "+api.JoinNames(names)+
			": all placements get it at once, outside the disruption budget")
	}
	for _, image := range c.unrestoredImages() {
		p.Unchecked = append(p.Unchecked, "whether the earlier contents of "+image+" return: both versions use that tag, "+
			"and each node keeps what it has pulled; if the tag has moved, add a version that names the image by its digest")
	}
	return p
}
