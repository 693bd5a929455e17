package planner

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

// moduleInputs describes what the templates of one module version depend on.
type moduleInputs struct {
	// pinned names the inputs that only a rollout changes, sorted; see api.InputChange.Name. interrupting names
	// those among them whose change needs room in the disruption budget.
	pinned, interrupting []string
	lists                []string // the groups, such as "peers" or a module's name, whose placements the templates list
	requiredLabels       []string
	usesPeers            bool
	usesAdmitted         bool
	usesHostname         bool
	usesAddress          bool
	usesFirst            bool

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
		if p.clusterSecrets == nil {
			p.clusterSecrets = findClusterSecrets(maps.Values(p.versions))
		}
		inputs = findInputs(*m, p.workloadsBeside(m.Name), p.clusterSecrets)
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

// findClusterSecrets returns the names of the secrets that the clusters among the given modules use. The members
// of a cluster must agree on a secret, with each other and with their clients. So all of them get it at once,
// except those that it restarts.
func findClusterSecrets(modules iter.Seq[*module.Module]) map[string]bool {
	secrets := map[string]bool{}
	for m := range modules {
		if names := m.Secrets(); len(names) > 0 && m.IsCluster() {
			maps.Copy(secrets, setOf(names))
		}
	}
	return secrets
}

// findInputs computes the inputs of a module version, given the workloads of all other modules and the result
// of findClusterSecrets.
func findInputs(m module.Module, neighbors []resource.Resource, clusterSecrets map[string]bool) *moduleInputs {
	inputs := &moduleInputs{requiredLabels: m.RequiredLabels(), version: m}
	variables, secrets := m.RestartInputs(neighbors...)
	stopping := m.StoppingInputs(neighbors...)
	for _, name := range variables {
		key := blueprint.InputKey(name)
		inputs.pinned = append(inputs.pinned, key)
		// The reload of a list needs no budget. A cluster at its minimum could otherwise admit no new member.
		if !api.IsListInput(key) || slices.Contains(stopping, name) {
			inputs.interrupting = append(inputs.interrupting, key)
		}
	}
	for _, name := range m.Names() {
		if module.IsNodeVariable(name) {
			inputs.pinned = append(inputs.pinned, name)
		}
		inputs.usesHostname = inputs.usesHostname || name == "node.hostname"
		inputs.usesAddress = inputs.usesAddress || name == "node.address"
		inputs.usesFirst = inputs.usesFirst || name == "placement.first"
		group := blueprint.InputKey(name)
		if group != name {
			inputs.lists = append(inputs.lists, group)
		}
		inputs.usesAdmitted = inputs.usesAdmitted || group == module.Admitted
		inputs.usesPeers = inputs.usesPeers || group == module.Peers || group == m.Name
	}
	for _, name := range m.Secrets() {
		interrupts := slices.Contains(secrets, name)
		if interrupts {
			inputs.interrupting = append(inputs.interrupting, resource.SecretPrefix+name)
		}
		if interrupts || !clusterSecrets[name] {
			inputs.pinned = append(inputs.pinned, resource.SecretPrefix+name)
		}
	}
	inputs.pinned = slices.Compact(slices.Sorted(slices.Values(inputs.pinned)))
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
	if !slices.Contains(inputs.pinned, "placement.first") { // otherwise a rollout restarts it, within the budget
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

// desiredInput returns the value that placement pl, on node n, should have for the named input; see
// api.InputChange.Name. The value of a list of placements is its digest.
func (p *plan) desiredInput(n *node, pl *api.BlueprintPlacement, name string) string {
	if secret, isSecret := strings.CutPrefix(name, resource.SecretPrefix); isSecret {
		return strconv.FormatInt(p.input.Secrets[secret], 10)
	}
	if p.keepsDeletedLabel(n, pl, name) {
		p.reportNote(n.subjectOf(pl), deletedLabelKept, pl.Name, n.title(), strings.TrimPrefix(name, module.LabelPrefix))
		return cmp.Or(pl.Inputs[name], n.planned.Variables[name])
	}
	switch {
	case module.IsNodeVariable(name):
		return n.variable(name)
	case name == "node.address" && n.input.AssignedAddress != "" && p.versionOf(pl).HasNetwork():
		// A network resource decides which address the node has. If it followed the address that the node
		// reports, it would restore the old one at every boot.
		return n.input.AssignedAddress
	case name == "node.address" && n.planned.Address == "" && p.versionOf(pl).HasNetwork():
		return n.input.Loopback // a simulated node has only a loopback address
	case name == "node.address":
		return n.planned.Address
	case name == "node.hostname":
		return n.planned.Hostname
	case name == "placement.first":
		return resource.YesNo(pl.First)
	case name == module.Admitted:
		return p.admittedDigest(pl.Module)
	}
	p.indexMembers()
	return p.groupDigest(blueprint.MembersKey(p.members, name, pl.Module))
}

// keepsDeletedLabel reports whether the named input is a label that pl requires and its node n no longer has. Such a
// label keeps its last value until the placement is gone.
func (p *plan) keepsDeletedLabel(n *node, pl *api.BlueprintPlacement, name string) bool {
	label, isLabel := strings.CutPrefix(name, module.LabelPrefix)
	return isLabel && n.input.Labels[label] == "" && slices.Contains(p.inputsInUse(pl).requiredLabels, label)
}

// variable returns the label or value of the node that a template variable names, or "".
func (n *node) variable(name string) string {
	if label, isLabel := strings.CutPrefix(name, module.LabelPrefix); isLabel {
		return n.input.Labels[label]
	}
	return n.input.Values[strings.TrimPrefix(name, module.ValuePrefix)]
}

// membersOf returns the list of placements that has the given digest.
func (p *plan) membersOf(digest string) []api.GroupMember {
	if members, isNew := p.groups[digest]; isNew || p.input.Parent == nil {
		return members
	}
	return p.input.Parent.Groups[digest]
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
