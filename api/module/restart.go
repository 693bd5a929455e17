package module

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// RestartInputs returns the template variables and the secrets whose change restarts a
// placement of m. These are the variables and secrets used by a workload, a disk, the network, or a
// resource that restarts or reloads a workload. Variables that are fixed for a placement, such as
// placement.name, are omitted. Both lists are sorted.
func (m *Module) RestartInputs() (variables, secrets []string) {
	sample := m.sampleValues("sample-1", "1")
	var restarting []resource.Resource
	for _, list := range m.ResourceLists() {
		// Resources are matched by their Refs, which may contain variables, so fill in sample values.
		filled, _ := Fill(list, sample) // cannot fail for a module that has passed Validate
		filled = resource.WithMountTriggers(filled)
		var triggers []resource.Ref
		for i := range filled {
			triggers = append(triggers, filled[i].Triggers()...)
		}
		for i := range filled {
			r := &filled[i]
			isDisruptive := r.IsWorkload() || r.Disk != nil || r.Network != nil
			if isDisruptive || slices.Contains(triggers, r.Ref()) {
				restarting = append(restarting, list[i])
			}
		}
	}
	// A module with only those resources yields their variables (Names) and their secrets.
	part := Module{Resources: restarting}
	return slices.DeleteFunc(part.Names(), isFixedForPlacement), part.Secrets()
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
