package module

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// RestartInputs returns the template variables and the secrets whose change restarts a
// placement of m. These are the variables and secrets used by a workload, a disk, the network, or a
// resource that restarts or reloads a workload. That may also be one of the given workloads of other
// modules; see SampleWorkloads. Variables that are fixed for a placement, such as placement.name, are
// omitted. Both lists are sorted.
func (m *Module) RestartInputs(neighbors ...resource.Resource) (variables, secrets []string) {
	return m.triggerInputs(neighbors, (*resource.Graph).Triggers, true)
}

// StoppingInputs is like RestartInputs, but leaves out the variables whose change only reloads a service.
func (m *Module) StoppingInputs(neighbors ...resource.Resource) (variables []string) {
	variables, _ = m.triggerInputs(neighbors, (*resource.Graph).RestartOn, true)
	return variables
}

// NeighborInputs is like RestartInputs, but returns only what restarts or reloads a placement of the other module.
func (m *Module) NeighborInputs(other *Module) (variables, secrets []string) {
	return m.triggerInputs(other.SampleWorkloads(), (*resource.Graph).Triggers, false)
}

// SharedInputs returns the template variables and the secrets of the resources that both m and the other
// module declare.
func (m *Module) SharedInputs(other *Module) (variables, secrets []string) {
	declared := map[resource.Ref]bool{}
	for _, r := range other.fillSample(other.Resources) {
		declared[r.Ref()] = true
	}
	var shared Module
	for i, r := range m.fillSample(m.Resources) {
		if declared[r.Ref()] {
			shared.Resources = append(shared.Resources, m.Resources[i])
		}
	}
	return shared.Names(), shared.Secrets()
}

// triggerInputs returns the variables and secrets of the resources of m whose change disrupts one of the
// given workloads, or m itself if includesOwn is set. triggers returns what disrupts a resource.
func (m *Module) triggerInputs(
	neighbors []resource.Resource, triggers func(*resource.Graph, resource.Ref) []resource.Ref, includesOwn bool,
) (variables, secrets []string) {
	var restarting []resource.Resource
	for _, list := range m.ResourceLists() {
		filled := m.fillSample(list)
		graph := resource.NewGraph(&resource.Declaration{Resources: slices.Concat(filled, neighbors)})
		disruptive := map[resource.Ref]bool{}
		for i := range neighbors {
			for _, trigger := range triggers(graph, neighbors[i].Ref()) {
				disruptive[trigger] = true
			}
		}
		for i := range filled {
			r := &filled[i]
			isDisruptive := r.IsWorkload() || r.Disk != nil || r.Network != nil
			if includesOwn && isDisruptive {
				for _, ref := range append(triggers(graph, r.Ref()), r.Ref()) {
					disruptive[ref] = true
				}
			}
		}
		for i := range filled {
			if disruptive[filled[i].Ref()] {
				restarting = append(restarting, list[i])
			}
		}
	}
	// A module with only those resources yields their variables (Names) and their secrets.
	part := Module{Resources: restarting}
	return slices.DeleteFunc(part.Names(), isFixedForPlacement), part.Secrets()
}

// fillSample fills made-up values into a list of m's resources, whose Refs may contain variables.
func (m *Module) fillSample(list []resource.Resource) []resource.Resource {
	filled, _ := Fill(list, m.sampleValues(m.Name+"-1", "1")) // cannot fail for a module that has passed Validate
	return filled
}

// SampleWorkloads returns the workloads of a made-up placement of m.
func (m *Module) SampleWorkloads() []resource.Resource {
	isOtherKind := func(r resource.Resource) bool { return !r.IsWorkload() }
	return m.fillSample(slices.DeleteFunc(slices.Clone(m.Resources), isOtherKind))
}

// RestartsNeighbor reports whether an update from m to the version next restarts a placement of the other
// module on the same node, for example because its container mounts a file of m.
func (m *Module) RestartsNeighbor(next, other *Module) bool {
	workloads := other.SampleWorkloads()
	before := &resource.Declaration{Resources: slices.Concat(m.fillSample(m.Resources), workloads)}
	after := &resource.Declaration{Resources: slices.Concat(next.fillSample(next.Resources), workloads)}
	restarted := resource.Restarts(before, after, func(resource.Ref) bool { return true })
	return slices.ContainsFunc(workloads, func(r resource.Resource) bool { return slices.Contains(restarted, r.Ref()) })
}

// CheckCycles reports the dependency cycles among the resources of m, which must have passed Validate.
// It is for new versions only; see resource.Declaration.CheckCycles.
func (m *Module) CheckCycles() (errs []resource.FieldError) {
	for i, list := range m.ResourceLists() {
		d := resource.Declaration{Resources: m.fillSample(list)}
		for _, e := range d.CheckCycles() {
			e.Field = ResourceListFields[i] + strings.TrimPrefix(e.Field, "resources")
			errs = append(errs, e)
		}
	}
	return errs
}

// isFixedForPlacement reports whether a template variable keeps its value while a placement runs.
// Lists of placements, labels, values, placement.first, and the node's address and host name can change.
func isFixedForPlacement(variable string) bool {
	if variable == "node.address" || variable == "node.hostname" || variable == "placement.first" {
		return false
	}
	_, _, isList := SplitListName(variable)
	return !isList && !IsNodeVariable(variable)
}

// RequiredLabels returns the keys of the node labels that m's templates use without a default.
func (m *Module) RequiredLabels() (keys []string) {
	for _, name := range m.Names() {
		key, isLabel := strings.CutPrefix(name, LabelPrefix)
		if !isLabel {
			continue
		}
		// The label is required if rendering fails when only this label is missing.
		withoutLabel := func(other string) (string, bool) { return "x", other != name }
		if _, err := Fill(slices.Concat(m.ResourceLists()...), withoutLabel); err != nil {
			keys = append(keys, key)
		} else if _, err := m.commandArgs().Fill(withoutLabel); err != nil {
			keys = append(keys, key)
		}
	}
	return keys
}

// SameWorkload reports whether m and o run the same workload, and differ at most in where the
// workload is placed and how it is changed. Switching between such versions restarts nothing, so a
// faulty evacuate or ok_to_stop command cannot block the version that corrects it.
func (m *Module) SameWorkload(o *Module) bool {
	workload := func(m *Module) *Module {
		w := &Module{Requests: m.Requests, Ports: m.Ports, DNS: m.DNS, Overlay: m.Overlay, Resources: m.Resources}
		if m.HasMoveResources() {
			w.HandOver = &HandOver{Leaving: m.HandOver.Leaving, Arriving: m.HandOver.Arriving}
		}
		if m.Health.HasCheck() {
			w.Health = new(*m.Health)
			w.Health.OKToStop, w.Health.Warnings = nil, nil
		}
		return w
	}
	// A module that uses the variable placement.version renders differently in every version.
	return workload(m).Equal(workload(o)) && maps.Equal(m.Values, o.Values) && !slices.Contains(m.Names(), "placement.version")
}
