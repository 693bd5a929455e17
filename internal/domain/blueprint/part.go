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
	}
	for i := range renderedResources {
		part.Resources[i] = renderedResources[i].Ref()
	}
	return part
}

// Keys returns the SSH keys that module version m grants. It fills templates from the module's
// default values only, and so ignores the labels and values of nodes. m may be nil.
func Keys(m *module.Module) (keys []resource.Access) {
	if m == nil {
		return nil
	}
	for i := range m.Resources {
		if m.Resources[i].User == nil {
			continue
		}
		filled, _ := module.Fill(m.Resources[i:i+1], func(name string) (string, bool) {
			if value, found := m.Values[strings.TrimPrefix(name, module.ValuePrefix)]; found {
				return value, true
			}
			return name, true // a variable without a default is replaced by its own name
		})
		for k := range filled {
			keys = append(keys, filled[k].Access(m.Name)...)
		}
	}
	return slices.DeleteFunc(keys, func(a resource.Access) bool { return a.Key == "" })
}
