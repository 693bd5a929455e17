package blueprint

import (
	"slices"

	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// OwnWithoutSecrets returns a node's own declaration with resource.StandIn in place of all that a read-only caller may not see.
func OwnWithoutSecrets(d resource.Declaration) resource.Declaration {
	d = d.Redacted(resource.AsHidden)
	d.Resources = withStandIns(d.Resources)
	replaceHidden(d.Values)
	return d
}

// ModuleWithoutSecrets returns m with resource.StandIn in place of all that a read-only caller may not see.
func ModuleWithoutSecrets(m module.Module) module.Module {
	m = m.Redacted()
	m.Resources = withStandIns(m.Resources)
	if h := m.HandOver; h != nil {
		h.Leaving, h.Arriving = withStandIns(h.Leaving), withStandIns(h.Arriving)
	}
	replaceHidden(m.Values)
	return m
}

func withStandIns(redacted []resource.Resource) []resource.Resource {
	all := slices.Clone(redacted)
	for i := range all {
		all[i] = all[i].WithStandIns()
	}
	return all
}

func replaceHidden(values map[string]string) {
	for name, text := range values {
		if text == resource.Hidden {
			values[name] = resource.StandIn
		}
	}
}
