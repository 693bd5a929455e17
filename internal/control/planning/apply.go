package planning

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
)

// ApplyModules makes each of modules desired within t, and with prune removes all
// others. It adds the errors in the modules to invalid. The caller must review the
// change; see ReviewChange.
func ApplyModules(t *store.Tx, modules []module.Module, prune bool, invalid *store.FieldErrors) (notes []string, err error) {
	desired, err := store.FindModules(t, store.DesiredModulesQuery)
	if err != nil {
		return nil, err
	}
	listed, wasRemoved := map[string]bool{}, map[string]bool{}
	var changed []*module.Module
	for i, m := range modules {
		path := fmt.Sprintf("modules[%d]", i)
		if listed[m.Name] {
			invalid.Addf(path+".module", "module %s is defined more than once", m.Name)
			continue
		}
		if listed[m.Name] = true; isDesired(m, desired) {
			continue
		}
		var v api.ModuleVersion
		if v, wasRemoved[m.Name], err = storeModule(t, m); err == nil {
			err = checkNotRolledBack(t, v, wasRemoved[m.Name])
		}
		if err == nil {
			changed = append(changed, v.Document)
			err = setDesiredModule(t, &v)
		}
		if err := invalid.Collect(path, err); err != nil {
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
	for _, m := range changed { // only now are all dependencies in place
		more, err := deploymentNotes(t, m, wasRemoved[m.Name])
		if err != nil {
			return nil, err
		}
		notes = append(notes, more...)
	}
	return notes, nil
}

// isDesired reports whether m equals its module's desired version, which need not be
// the newest.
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
