package planning

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
)

// ApplyModules stores each given module and makes it the desired version. If prune is true, it removes
// all other modules. Mistakes in the modules are collected in invalidList instead of being returned. The
// notes are remarks for the operator, for example about missing dependencies. The caller must check the
// effect on placements with ReviewChange.
func ApplyModules(t *store.Tx, modules []module.Module, prune bool, invalidList *store.FieldErrors) (notes []string, err error) {
	desired, err := store.FindModules(t, store.DesiredModulesQuery)
	if err != nil {
		return nil, err
	}
	listed, wasRemoved := map[string]bool{}, map[string]bool{}
	var changed []*module.Module
	makeDesired := func(m module.Module) error {
		v, removed, err := storeModule(t, m)
		if err != nil {
			return err
		}
		if err := checkNotRolledBack(t, v, removed); err != nil {
			return err
		}
		wasRemoved[m.Name] = removed
		changed = append(changed, v.Document)
		return setDesiredModule(t, &v)
	}
	for i, m := range modules {
		path := fmt.Sprintf("modules[%d]", i)
		if listed[m.Name] {
			invalidList.Addf(path+".module", "module %s is defined more than once", m.Name)
			continue
		}
		listed[m.Name] = true
		if isDesired(m, desired) {
			continue
		}
		if err := invalidList.Collect(path, makeDesired(m)); err != nil {
			return nil, err
		}
	}
	for _, v := range desired {
		if prune && !listed[v.Name] {
			if err := removeModule(t, v.Name); err != nil {
				return nil, err
			}
		}
	}
	// The notes name missing dependencies, so they are collected after all modules have been stored.
	for _, m := range changed {
		more, err := deploymentNotes(t, m, wasRemoved[m.Name])
		if err != nil {
			return nil, err
		}
		notes = append(notes, more...)
	}
	return notes, nil
}

// isDesired reports whether m equals its module's desired version, which need not be
// the newest version. If m has no version number, only the content is compared.
func isDesired(m module.Module, desired []api.ModuleVersion) bool {
	i := slices.IndexFunc(desired, func(v api.ModuleVersion) bool { return v.Name == m.Name })
	if i < 0 {
		return false
	}
	if m.Version == 0 {
		m.Version = desired[i].Version
	}
	return desired[i].Document.Equal(&m)
}
