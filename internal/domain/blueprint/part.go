package blueprint

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// part returns the entry of resource.Declaration.Parts for placement p of module m. The agent uses these
// entries to revert one placement without the others. renderedResources holds the placement's rendered
// resources.
func (r *Renderer) part(p *api.BlueprintPlacement, m *module.Module, renderedResources []resource.Resource) resource.Part {
	part := resource.Part{
		ID:        p.ID,
		Module:    p.Module,
		Version:   p.Version,
		Since:     p.Since,
		Confirm:   m.Confirm,
		Resources: make([]resource.Ref, len(renderedResources)),
		Resumable: m.Place.Replicas > 0 || m.HoldsData(),
		Moving:    p.Guest == "" && m.Moves == module.Live && p.State == api.PlacementMoving,
	}
	for i := range renderedResources {
		part.Resources[i] = renderedResources[i].Ref()
	}
	return part
}

// Keys returns the SSH keys that module version m grants. It fills templates from the module's
// default values only, and so ignores the labels and values of nodes. m may be nil.
func Keys(m *module.Module) []resource.Access {
	all := LoginAccess(m, func(string) string { return "" })
	return slices.DeleteFunc(all, func(a resource.Access) bool { return a.Key == "" })
}

// LoginAccess returns the accounts, SSH keys and group memberships that module version m grants to people.
// nodeVariable returns a label or value of the node, or "" if the node has none. m may be nil.
func LoginAccess(m *module.Module, nodeVariable func(name string) string) (all []resource.Access) {
	if m == nil {
		return nil
	}
	for i := range m.Resources {
		if u := m.Resources[i].User; u == nil || u.IsService() {
			continue
		}
		filled, _ := module.Fill(m.Resources[i:i+1], func(name string) (string, bool) {
			if value := nodeVariable(name); value != "" && module.IsNodeVariable(name) {
				return value, true
			}
			if value, found := m.Values[strings.TrimPrefix(name, module.ValuePrefix)]; found {
				return value, true
			}
			return name, true // a variable without a default is replaced by its own name
		})
		for k := range filled {
			all = append(all, filled[k].Access(m.Name)...)
		}
	}
	return all
}
