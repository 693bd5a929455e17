package planner

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
)

// moduleInputs describes what the templates of one module version depend on.
type moduleInputs struct {
	pinned         []string // keys of BlueprintPlacement.Inputs
	secrets        []string // secrets whose change restarts a placement
	nodeVariables  []string // labels and values
	requiredLabels []string
	usesPeers      bool
	usesAdmitted   bool
	usesHostname   bool
	usesAddress    bool
}

// inputsOf returns the inputs of a module version, computing them on first use.
func (p *plan) inputsOf(m *module.Module) *moduleInputs {
	in := p.inputs[m]
	if in != nil {
		return in
	}
	in = &moduleInputs{requiredLabels: m.RequiredLabels()}
	variables, secrets := m.RestartInputs()
	for _, name := range variables {
		in.pinned = append(in.pinned, blueprint.InputKey(name))
	}
	in.pinned, in.secrets = slices.Compact(in.pinned), secrets
	for _, name := range m.Names() {
		if module.IsNodeVariable(name) {
			in.nodeVariables = append(in.nodeVariables, name)
		}
		in.usesHostname = in.usesHostname || name == "node.hostname"
		in.usesAddress = in.usesAddress || name == "node.address"
		in.usesAdmitted = in.usesAdmitted || blueprint.InputKey(name) == module.Admitted
		in.usesPeers = in.usesPeers || slices.Contains([]string{module.Peers, m.Name}, blueprint.InputKey(name))
	}
	p.inputs[m] = in
	return in
}

// missingVariable returns what the module's templates need and the node has no value for, or nil.
func (in *moduleInputs) missingVariable(n *node) rejection {
	for _, label := range in.requiredLabels {
		if n.in.Labels[label] == "" {
			return labelMissing.with(label)
		}
	}
	switch {
	case in.usesHostname && n.now.Hostname == "":
		return valueMissing.with("node.hostname")
	case in.usesAddress && n.now.Address == "" && n.in.Loopback == "": // simulated nodes never have one
		return valueMissing.with("node.address")
	}
	return nil
}

// updateVariables copies the labels and values that each node's placements use into
// the blueprint. A change that restarts nothing is delivered at once.
func (p *plan) updateVariables() {
	used := false
	for _, m := range p.defs {
		used = used || len(p.inputsOf(m).nodeVariables) > 0
	}
	for i := range p.nodes {
		n := &p.nodes[i]
		if !used && n.now.Variables == nil || n.keepsPlacements() || n.isGone() {
			continue
		}
		variables, redeclare := p.nodeVariables(n)
		if maps.Equal(variables, n.now.Variables) {
			continue
		}
		if !n.changed {
			p.reportDone(subject{node: n.now.ID}, "node %s has new labels or values", n.title())
		}
		if n.now.Variables, n.changed = variables, true; redeclare {
			n.bumpGeneration()
		}
	}
}

// nodeVariables returns the labels and values that the node's placements use, and
// whether that changes its declaration now. A placement that cannot do without a
// deleted label, or that is being removed, keeps the last value.
func (p *plan) nodeVariables(n *node) (variables map[string]string, redeclare bool) {
	kept := map[string]bool{}
	for _, keep := range []bool{true, false} { // find the kept labels first
		for at := range n.now.Placements {
			pl := &n.now.Placements[at]
			m := p.versionOf(pl)
			if m == nil || pl.Gone() {
				continue
			}
			in := p.inputsOf(m)
			for _, name := range in.nodeVariables {
				label, isLabel := strings.CutPrefix(name, module.LabelPrefix)
				if keep {
					kept[name] = kept[name] || isLabel && slices.Contains(in.requiredLabels, label)
					continue
				}
				value := n.in.Values[strings.TrimPrefix(name, module.ValuePrefix)]
				if isLabel {
					value = n.in.Labels[label]
				}
				if value == "" && kept[name] {
					value = n.now.Variables[name]
					p.reportNote(n.subjectOf(pl), "%s on %s keeps the last value of label %s, which was deleted", pl.Name, n.title(), label)
				}
				redeclare = redeclare || value != n.now.Variables[name] && pl.InDeclaration() && !slices.Contains(in.pinned, name)
				if value != "" {
					if variables == nil {
						variables = map[string]string{}
					}
					variables[name] = value
				}
			}
		}
	}
	return variables, redeclare
}

// refreshInputs brings the pinned template variables of each placement up to date.
// That restarts the placement, so it happens within the budget and one batch at a time.
// It runs last, when the member lists are final.
func (p *plan) refreshInputs() {
	pinning := map[string]bool{}
	for k, m := range p.defs {
		pinning[k.name] = pinning[k.name] || len(p.inputsOf(m).pinned) > 0
	}
	for _, name := range sortedKeys(pinning) {
		k := p.moduleStates[name]
		if !pinning[name] || k == nil {
			continue
		}
		restarting := 0
		for _, r := range k.all {
			n, pl := p.at(r)
			// The restart may be what disconnected the node, as with a wrong gateway.
			mayBeCause := k.desired != nil && k.desired.IsConfirmed() && !n.isFrozen() && n.in.Disconnected
			if pl.Declared() && (pl.Unverified != nil && pl.Unverified.Restarted || p.isWithdrawn(pl, api.WithdrawForRestart)) && (n.isReachable() || mayBeCause) {
				restarting++
			}
		}
		for _, r := range k.all {
			p.refreshPlacement(k, r, &restarting)
		}
	}
}

func (p *plan) refreshPlacement(k *moduleState, r ref, restarting *int) {
	n, pl := p.at(r)
	m := p.versionOf(pl)
	if m == nil || !pl.InDeclaration() {
		return
	}
	inputs := p.currentInputs(n, m)
	p.keepDataPath(r, inputs)
	switch {
	case maps.Equal(inputs, pl.Inputs):
		return
	case pl.Since == n.newGeneration: // it starts in this plan anyway
		setInputs(n.editPlacement(r.at), inputs)
		return
	case pl.DeclaredStopped() && n.newGeneration > 0 && !n.keepsPlacements(): // nothing restarts, and a new version may pin other variables
		setInputs(n.editPlacement(r.at), inputs)
		return
	case pl.DeclaredStopped() || n.keepsPlacements() || k.desired == nil || pl.InMigration():
		return
	}
	changed := ""
	for _, name := range sortedKeys(inputs) {
		if inputs[name] != pl.Inputs[name] {
			changed += ", " + name
		}
	}
	changed = strings.TrimPrefix(changed, ", ")
	counts := n.needsBudget(r.at) && (pl.Unverified == nil || !pl.Unverified.Restarted) && !p.isWithdrawn(pl, api.WithdrawForRestart)
	cause, w := forUpdate, stopWait{}
	switch {
	case n.in.Held:
		cause = forRepair
	case !n.isReachable():
		w.reason = "its node is unreachable"
	case !k.isForced() && counts && *restarting >= k.batchSize():
		w.reason = "waiting for restarted placements to be verified"
	}
	if w.reason == "" {
		w = p.requestStop(stop{cause: cause, n: n, at: []int{r.at}})
	}
	if counts && (w.reason == "" || w.withdrawing) {
		*restarting++
	}
	if w.reason != "" {
		p.reportWait(n.subjectOf(pl), "%s on %s must restart for a change in %s: %s", pl.Name, n.title(), changed, w.reason)
		return
	}
	setInputs(n.editPlacement(r.at), inputs)
	p.reportDone(n.subjectOf(pl), "%s on %s is restarted for a change in %s", pl.Name, n.title(), changed)
}

// setInputs gives a writable placement new inputs, which uses up a decision about the path of its data.
func setInputs(pl *api.BlueprintPlacement, inputs map[string]string) {
	pl.Inputs, pl.AbandonedPath = inputs, false
}

// currentInputs returns the current values of the variables that module m pins.
func (p *plan) currentInputs(n *node, m *module.Module) map[string]string {
	pinned := p.inputsOf(m).pinned
	if len(pinned) == 0 {
		return nil
	}
	inputs := make(map[string]string, len(pinned))
	for _, name := range pinned {
		switch {
		case name == "node.address" && n.now.Address == "" && m.HasNetwork(): // a simulated node
			inputs[name] = n.in.Loopback
		case name == "node.address":
			inputs[name] = n.now.Address
		case name == "node.hostname":
			inputs[name] = n.now.Hostname
		case module.IsNodeVariable(name):
			inputs[name] = n.now.Variables[name]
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

// groupDigest returns the digest of the current members of a module or of the fleet.
func (p *plan) groupDigest(name string) string {
	p.indexMembers()
	digest, known := p.digests[name]
	if !known {
		digest = blueprint.GroupDigest(p.members[name])
		p.digests[name], p.groups[digest] = digest, p.members[name]
	}
	return digest
}

// admittedDigest is groupDigest for the placements that a module admits.
func (p *plan) admittedDigest(name string) string {
	p.indexMembers()
	group := module.Admitted + " " + name
	if _, known := p.members[group]; !known {
		p.members[group] = p.admitted(name, p.blueprintNodes())
	}
	return p.groupDigest(group)
}

func (p *plan) admitted(name string, nodes []api.BlueprintNode) []api.GroupMember {
	return blueprint.Admitted(name, nodes, func(name string, version int64) *module.Module { return p.defs[key{name, version}] })
}

func (p *plan) indexMembers() {
	if p.members == nil {
		p.members, p.digests, p.groups = blueprint.Members(p.blueprintNodes()), map[string]string{}, map[string][]api.GroupMember{}
	}
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
