package planning

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// RestrictModule returns the module that the preview of a read-only caller applies in place of m. ApplyModules
// compares a module with the stored versions, which would tell that caller whether it has guessed their hidden fields.
// So if m differs from the desired version only in such fields, the result is that version, and changed is false.
// Otherwise the result differs from every stored version with hidden fields, in its number or in a visible field.
func RestrictModule(t *store.Tx, m module.Module) (_ module.Module, changed bool, _ error) {
	desired, err := findDesiredModule(t, m.Name)
	if err != nil {
		return m, false, err
	}
	if desired.Version != 0 && looksLike(m, desired) {
		return desired, false, nil
	}
	redacted := m.Redacted()
	hasWebhook := slices.ContainsFunc(m.OnExpunge, func(h module.Hook) bool { return h.Webhook != "" })
	if !hasWebhook && m.Equal(&redacted) {
		return m, true, nil // it can only equal a version that has nothing to hide
	}
	versions, err := store.FindModules(t, modulesByNameQuery, m.Name)
	if err != nil {
		return m, false, err
	}
	if len(versions) == 0 {
		return m, true, nil
	}
	numbered := api.ModuleVersion{Name: m.Name, Version: m.Version}
	if err := loadModuleDocument(t, &numbered); err != nil {
		return m, false, err
	}
	mayEqualStored := m.Version == 0 || numbered.Document != nil && looksLike(m, *numbered.Document)
	if mayEqualStored {
		m.Version = versions[0].Version + 1
	}
	return m, true, nil
}

// looksLike reports whether a read-only caller could not tell m from a stored version.
func looksLike(m, stored module.Module) bool {
	if m.Version == 0 {
		m.Version = stored.Version
	}
	m, stored = m.Redacted(), stored.Redacted()
	return m.Equal(&stored)
}

// withoutSecrets returns a copy of the planner's input that has placeholders for what a read-only caller may not see.
func withoutSecrets(in planner.Input) planner.Input {
	in.Modules = modulesWithoutSecrets(in.Modules)
	in.Nodes = slices.Clone(in.Nodes)
	for i := range in.Nodes {
		n := &in.Nodes[i]
		own := blueprint.OwnWithoutSecrets(resource.Declaration{Values: n.Values, Resources: n.Own})
		n.Values, n.Own = own.Values, own.Resources
		n.OwnChange = nil // whether there is one depends on a comparison of hidden fields
	}
	if in.Parent != nil {
		in.Parent = BlueprintWithoutSecrets(*in.Parent)
	}
	return in
}

// BlueprintWithoutSecrets returns a copy of b that has placeholders for what a read-only caller may not see.
func BlueprintWithoutSecrets(b api.Blueprint) *api.Blueprint {
	b.Modules = modulesWithoutSecrets(b.Modules)
	b.Nodes = hideNodeValues(b.Nodes, resource.StandIn)
	return &b
}

func modulesWithoutSecrets(modules []module.Module) []module.Module {
	modules = slices.Clone(modules)
	for i := range modules {
		modules[i] = blueprint.ModuleWithoutSecrets(modules[i])
	}
	return modules
}
