package planner

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// moduleInputs describes what the templates of one module version depend on.
type moduleInputs struct {
	pinned         []string // variables whose change restarts a placement, as keys of BlueprintPlacement.Inputs
	secrets        []string // secrets whose change restarts a placement
	nodeVariables  []string // the node labels and values that the templates use
	requiredLabels []string
	usesPeers      bool
	usesAdmitted   bool
	usesHostname   bool
	usesAddress    bool
	usesFirst      bool

	version  module.Module      // the version that is described
	occupies []module.Occupancy // nil until occupancies is called
}

// inputsOf returns the inputs of a module version, computing them on first use.
func (p *plan) inputsOf(m *module.Module) *moduleInputs {
	inputs := p.inputs[m]
	if inputs != nil {
		return inputs
	}
	key := versionKey{m.Name, m.Version}
	inputs = p.memory.inputs[key]
	if inputs == nil || !inputs.version.Equal(m) {
		inputs = findInputs(*m, p.workloadsBeside(m.Name))
		p.memory.inputs[key] = inputs
	}
	p.inputs[m] = inputs
	return inputs
}

// occupancies returns what a placement of the version occupies. The caller must not modify it.
func (inputs *moduleInputs) occupancies() []module.Occupancy {
	if inputs.occupies == nil {
		inputs.occupies = inputs.version.Occupies()
	}
	return inputs.occupies
}

// findInputs computes the inputs of a module version, given the workloads of all other modules.
func findInputs(m module.Module, neighbors []resource.Resource) *moduleInputs {
	inputs := &moduleInputs{requiredLabels: m.RequiredLabels(), version: m}
	variables, secrets := m.RestartInputs(neighbors...)
	for _, name := range variables {
		inputs.pinned = append(inputs.pinned, blueprint.InputKey(name))
	}
	inputs.pinned, inputs.secrets = slices.Compact(inputs.pinned), secrets
	for _, name := range m.Names() {
		if module.IsNodeVariable(name) {
			inputs.nodeVariables = append(inputs.nodeVariables, name)
		}
		inputs.usesHostname = inputs.usesHostname || name == "node.hostname"
		inputs.usesAddress = inputs.usesAddress || name == "node.address"
		inputs.usesFirst = inputs.usesFirst || name == "placement.first"
		group := blueprint.InputKey(name)
		inputs.usesAdmitted = inputs.usesAdmitted || group == module.Admitted
		inputs.usesPeers = inputs.usesPeers || group == module.Peers || group == m.Name
	}
	return inputs
}

// missingVariable returns a reason to reject node n if it lacks a label, hostname or address that the
// module's templates need. Otherwise it returns nil.
func (inputs *moduleInputs) missingVariable(n *node) rejection {
	for _, label := range inputs.requiredLabels {
		if n.input.Labels[label] == "" {
			return labelMissing.with(label)
		}
	}
	switch {
	case inputs.usesHostname && n.planned.Hostname == "":
		return valueMissing.with("node.hostname")
	case inputs.usesAddress && n.planned.Address == "" && n.input.Loopback == "": // a simulated node has only a loopback address
		return valueMissing.with("node.address")
	}
	return nil
}

// updateVariables copies the labels and values that each node's placements use into
// the blueprint. If a change needs no restart of a placement, the node gets a new declaration at once.
func (p *plan) updateVariables() {
	used := false
	for _, m := range p.versions {
		used = used || len(p.inputsOf(m).nodeVariables) > 0
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		hasVariables := used || n.planned.Variables != nil
		if !hasVariables || n.mustKeepPlacements() || n.hasLeftFleet() {
			continue
		}
		variables, redeclare := p.nodeVariables(n)
		if maps.Equal(variables, n.planned.Variables) {
			continue
		}
		if !n.changed {
			p.reportDone(subject{node: n.planned.ID}, nodeVariablesChanged, n.title())
		}
		n.planned.Variables = variables
		n.changed = true
		if redeclare {
			n.bumpGeneration()
		}
	}
}

// nodeVariables returns the current values of the labels and values that the node's placements use.
// The result redeclare is true if a value has changed that needs no restart, so that the node should get
// a new declaration now; refreshInputs handles the changes that restart a placement. A deleted label that
// a placement requires keeps its last value until that placement is gone.
func (p *plan) nodeVariables(n *node) (variables map[string]string, redeclare bool) {
	required := map[string]bool{} // by variable name
	for at := range n.planned.Placements {
		inputs := p.inputsInUse(&n.planned.Placements[at])
		if inputs == nil {
			continue
		}
		for _, name := range inputs.nodeVariables {
			label, isLabel := strings.CutPrefix(name, module.LabelPrefix)
			if isLabel && slices.Contains(inputs.requiredLabels, label) {
				required[name] = true
			}
		}
	}
	for at := range n.planned.Placements {
		pl := &n.planned.Placements[at]
		inputs := p.inputsInUse(pl)
		if inputs == nil {
			continue
		}
		for _, name := range inputs.nodeVariables {
			value := n.input.Values[strings.TrimPrefix(name, module.ValuePrefix)]
			label, isLabel := strings.CutPrefix(name, module.LabelPrefix)
			if isLabel {
				value = n.input.Labels[label]
			}
			if value == "" && required[name] {
				value = n.planned.Variables[name]
				p.reportNote(n.subjectOf(pl), deletedLabelKept, pl.Name, n.title(), label)
			}
			if value != n.planned.Variables[name] && pl.InDeclaration() && !slices.Contains(inputs.pinned, name) {
				redeclare = true
			}
			if value != "" {
				if variables == nil {
					variables = map[string]string{}
				}
				variables[name] = value
			}
		}
	}
	return variables, redeclare
}

// retireFirst ends a first replica's permission to start without data, once it has been up. A replica that
// later loses its data would otherwise found a second cluster beside the real one.
func (p *plan) retireFirst(n *node, at int) {
	pl := &n.planned.Placements[at]
	if !pl.First || pl.State != api.PlacementPlaced || n.mustKeepPlacements() {
		return
	}
	inputs := p.inputsInUse(pl)
	if inputs == nil || !inputs.usesFirst {
		return
	}
	n.editPlacement(at).First = false
	if !slices.Contains(inputs.pinned, "placement.first") { // otherwise refreshInputs restarts it, within the budget
		n.bumpGeneration()
	}
	p.reportDone(n.subjectOf(pl), firstRetired, pl.Name, n.title())
}

// inputsInUse returns what the templates of pl's module version depend on. It returns nil if pl is
// gone or that version is unknown.
func (p *plan) inputsInUse(pl *api.BlueprintPlacement) *moduleInputs {
	m := p.versionOf(pl)
	if m == nil || pl.Gone() {
		return nil
	}
	return p.inputsOf(m)
}

// refreshInputs updates each placement's Inputs: its stored values of the template variables whose
// change requires a restart. Because of those restarts, it works within the disruption budget and one
// batch at a time. It runs last in a plan, because some variables list other placements, and those
// lists must be final.
func (p *plan) refreshInputs() {
	pinning := map[string]bool{} // by module name: some version of the module has such variables
	for v, m := range p.versions {
		pinning[v.name] = pinning[v.name] || len(p.inputsOf(m).pinned) > 0
	}
	for _, name := range sortedKeys(pinning) {
		mod := p.moduleStates[name]
		if mod == nil {
			continue
		}
		hasInputs := func(r placementRef) bool {
			_, pl := p.resolve(r)
			return len(pl.Inputs) > 0 && pl.InDeclaration()
		}
		if !pinning[name] && !slices.ContainsFunc(mod.placements, hasInputs) {
			continue
		}
		restarting := 0
		for _, r := range mod.placements {
			n, pl := p.resolve(r)
			isRestarting := isUnverifiedRestart(pl) || p.isWithdrawn(pl, api.WithdrawForRestart)
			if !pl.Declared() || !isRestarting || n.isConfigPaused() {
				continue
			}
			// A restart on a disconnected node still counts toward the batch if the restart may have
			// disconnected the node, for example by setting a wrong gateway.
			mayDisconnect := mod.desired != nil && mod.desired.IsConfirmed()
			isDisconnected := !n.isUnapproved() && n.input.Disconnected
			if n.isReachable() || isDisconnected && mayDisconnect {
				restarting++
			}
		}
		for _, r := range mod.placements {
			p.refreshPlacement(mod, r, &restarting)
		}
	}
}

// refreshPlacement gives placement r the current values of the template variables whose change
// requires a restart, and restarts it, or reports what the restart waits for. *restarting counts the
// module's placements in the current batch of restarts, and is incremented if r joins them.
func (p *plan) refreshPlacement(mod *moduleState, r placementRef, restarting *int) {
	n, pl := p.resolve(r)
	m := p.versionOf(pl)
	if m == nil || !pl.InDeclaration() {
		return
	}
	inputs := p.currentInputs(n, pl, m)
	// Keep the old value of any variable whose change would give the placement's data another path,
	// unless an operator has allowed that.
	p.keepDataPath(r, inputs)
	switch {
	case maps.Equal(inputs, pl.Inputs):
		return
	case pl.Since == n.newGeneration: // it starts in this plan anyway
		setInputs(n.editPlacement(r.at), inputs)
		return
	case pl.DeclaredStopped() && n.newGeneration > 0 && !n.mustKeepPlacements():
		// The node gets a new declaration anyway, and a stopped placement needs no restart. The placement
		// may also have just received a module version whose Inputs have other keys.
		setInputs(n.editPlacement(r.at), inputs)
		return
	case pl.DeclaredStopped(), n.mustKeepPlacements(), mod.desired == nil, pl.InMigration():
		return
	}
	changed := ""
	for _, name := range sortedKeys(inputs) {
		if old, wasPinned := pl.Inputs[name]; wasPinned && inputs[name] != old {
			changed += ", " + name
		}
	}
	if changed == "" {
		// Only the set of variables differs, because a neighbor has come or gone, or musterd was upgraded.
		// The placement already runs with the current value of each new one.
		n.editPlacement(r.at).Inputs = inputs
		n.bumpGeneration()
		p.reportDone(n.subjectOf(pl), inputsRecorded, pl.Name, n.title())
		return
	}
	changed = strings.TrimPrefix(changed, ", ")
	needsSlot := n.needsBudget(r.at) && !isUnverifiedRestart(pl) && !p.isWithdrawn(pl, api.WithdrawForRestart)
	cause, w := forUpdate, stopWait{}
	switch {
	case n.input.Paused:
		w.reason = configPausedReason
	case n.input.Held: // the node receives no declarations for now, so the change disrupts nothing
		cause = forRepair
	case !n.isReachable():
		w.reason = "its node is unreachable"
	case !mod.isForced() && needsSlot && *restarting >= mod.batchSize():
		w.reason = "waiting for restarted placements to be verified"
	}
	if w.reason == "" {
		w = p.requestStop(stop{cause: cause, n: n, indexes: p.withRestartedNeighbors(n, r.at, m, pl.Secrets, inputs)})
	}
	// The placement joins the batch if its restart proceeds, or only waits for its removal from DNS.
	if needsSlot && (w.reason == "" || w.withdrawing) {
		*restarting++
	}
	if w.reason != "" {
		p.reportWait(n.subjectOf(pl), variableRestartWaits, pl.Name, n.title(), changed, w.reason)
		return
	}
	setInputs(n.editPlacement(r.at), inputs)
	p.reportDone(n.subjectOf(pl), restartedForVariable, pl.Name, n.title(), changed)
}

// setInputs sets pl.Inputs; pl must come from editPlacement. It also clears AbandonedPath, an
// operator's permission to change the path of the placement's data, which is valid for one change.
func setInputs(pl *api.BlueprintPlacement, inputs map[string]string) {
	pl.Inputs, pl.AbandonedPath = inputs, false
}

// currentInputs returns the current values, on node n, of the template variables whose change restarts
// a placement of m. The value of a variable that lists placements is a digest of the list.
func (p *plan) currentInputs(n *node, pl *api.BlueprintPlacement, m *module.Module) map[string]string {
	pinned := p.inputsOf(m).pinned
	if len(pinned) == 0 {
		return nil
	}
	inputs := make(map[string]string, len(pinned))
	for _, name := range pinned {
		switch {
		case name == "node.address" && n.planned.Address == "" && m.HasNetwork(): // a simulated node has only a loopback address
			inputs[name] = n.input.Loopback
		case name == "node.address":
			inputs[name] = n.planned.Address
		case name == "node.hostname":
			inputs[name] = n.planned.Hostname
		case name == "placement.first":
			inputs[name] = resource.YesNo(pl.First)
		case module.IsNodeVariable(name):
			inputs[name] = n.planned.Variables[name]
		case name == module.Peers:
			inputs[name] = p.groupDigest(m.Name)
		case name == module.Admitted:
			inputs[name] = p.admittedDigest(m.Name)
		default:
			inputs[name] = p.groupDigest(name)
		}
	}
	return inputs
}

// groupDigest returns a digest of the placements that are now in the named group. A group is a list
// that templates can refer to: the placements of one module, or of the whole fleet. groupDigest also
// stores the list in p.groups under that digest, for the new blueprint.
func (p *plan) groupDigest(name string) string {
	p.indexMembers()
	digest, known := p.digests[name]
	if !known {
		digest = blueprint.GroupDigest(p.members[name])
		p.digests[name] = digest
		p.groups[digest] = p.members[name]
	}
	return digest
}

// admittedDigest is like groupDigest, for the placements of the named module and of the modules that
// depend on it, which templates know as the group module.Admitted.
func (p *plan) admittedDigest(name string) string {
	p.indexMembers()
	group := module.Admitted + " " + name
	if _, known := p.members[group]; !known {
		p.members[group] = p.admitted(name, p.blueprintNodes())
	}
	return p.groupDigest(group)
}

// admitted returns the placements, on the given nodes, of the named module and of the modules that
// depend on it.
func (p *plan) admitted(name string, nodes []api.BlueprintNode) []api.GroupMember {
	find := func(name string, version int64) *module.Module { return p.versions[versionKey{name, version}] }
	return blueprint.Admitted(name, nodes, find)
}

// indexMembers fills p.members with the placements of each module and of the whole fleet, unless it
// has already done so.
func (p *plan) indexMembers() {
	if p.members == nil {
		p.members = blueprint.Members(p.blueprintNodes())
		p.digests = map[string]string{}
		p.groups = map[string][]api.GroupMember{}
	}
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
