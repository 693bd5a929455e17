package blueprint

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// part describes placement p of module m, whose rendered resources are filled.
func (r *Renderer) part(p *api.BlueprintPlacement, m *module.Module, filled []resource.Resource) resource.Part {
	part := resource.Part{
		ID: p.ID, Module: p.Module, Version: p.Version, Since: p.Since, Confirm: m.Confirm,
		Resources: make([]resource.Ref, len(filled)), Resumable: m.Place.Replicas > 0 || m.HoldsData(),
	}
	for i := range filled {
		part.Resources[i] = filled[i].Ref()
	}
	return part
}

// Keys returns the SSH keys that m, which may be nil, gives on a node without labels or values of its own.
func Keys(m *module.Module) (keys []resource.Access) {
	for i := 0; m != nil && i < len(m.Resources); i++ {
		if m.Resources[i].User == nil {
			continue
		}
		filled, _ := module.Fill(m.Resources[i:i+1], func(name string) (string, bool) {
			if value, found := m.Values[strings.TrimPrefix(name, module.ValuePrefix)]; found {
				return value, true
			}
			return name, true
		})
		for k := range filled {
			keys = append(keys, filled[k].Access(m.Name)...)
		}
	}
	return slices.DeleteFunc(keys, func(a resource.Access) bool { return a.Key == "" })
}
