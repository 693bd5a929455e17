package planning

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/api/selector"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// Module documents can be large, so listings omit them.
const selectModuleSummaries = `SELECT name, version, place, kept_rule, desired, added_at, added_by FROM modules `

var (
	moduleList = db.DefineList(&db.List{Name: "modules/list", Key: []db.Key{db.TextKey("name")},
		Select: selectModuleSummaries})
	modulesByNameQuery = db.Define("modules/named", selectModuleSummaries+`WHERE name = $1 ORDER BY version DESC`)
	moduleVersionList  = db.DefineList(&db.List{Name: "modules/versions", Key: []db.Key{db.TextKey("name"), db.IntKey("version")},
		Descending: true, Select: store.SelectModules})
	moduleVersionQuery = db.Define("modules/version", `SELECT NULLIF(document, '') AS document FROM modules WHERE name = $1 AND version = $2`)
	desiredModuleQuery = db.Define("modules/desired-named", store.SelectModules+`WHERE name = $1 AND desired`)
	addModuleQuery     = db.Define("modules/add", `
INSERT INTO modules (name, version, document, place, desired, added_at, added_by)
VALUES ($1, $2, $3, $4, $5, $6, $7)`)
	clearDesiredQuery = db.Define("modules/clear-desired", `UPDATE modules SET desired = false, kept_rule = NULL WHERE name = $1 AND desired`)
	setDesiredQuery   = db.Define("modules/set-desired", `UPDATE modules SET desired = true, kept_rule = NULLIF($3, 'null') WHERE name = $1 AND version = $2`)
)

// Audit actions for modules.
const (
	actionAddModule        = "add_module"
	actionSetDesiredModule = "set_desired_version"
	ActionRemoveModule     = "remove_module"
)

// loadModuleDocument sets v.Document to the stored definition of the module version that v names, with
// v.KeptRule if that is set. It leaves v unchanged if that version does not exist.
func loadModuleDocument(from db.Querier, v *api.ModuleVersion) error {
	all, err := store.FindModules(from, moduleVersionQuery, v.Name, v.Version)
	if err != nil {
		return err
	}
	if len(all) == 1 {
		v.Document = all[0].Document
	}
	if v.Document != nil && v.KeptRule != nil {
		v.Document.Place = *v.KeptRule
	}
	return nil
}

// AddModule stores a module version and, unless StoreOnly is set, makes it the desired version. A module
// without a version number gets the next number, or reuses the newest version if the content is identical.
func (op Operations) AddModule(ctx context.Context, n api.AddModuleRequest) (v api.ModuleVersion, err error) {
	err = op.Write(ctx, "adding a module", op.Now(), op.by, func(t *store.Tx) error {
		var wasRemoved bool
		if v, wasRemoved, err = storeModule(t, n.Module); err != nil {
			return err
		}
		if n.StoreOnly {
			current, err := findDesiredModule(t, v.Name)
			if err != nil {
				return err
			}
			showModuleChange(t, v.Name, current, *v.Document)
			return nil
		}
		if err := checkNotRolledBack(t, v, wasRemoved); err != nil {
			return err
		}
		assumeVersion(ctx, v) // lets a dry run preview the impact of deploying v
		return deployModule(t, &v, wasRemoved, n.Confirm)
	})
	return v, err
}

// checkNotRolledBack returns a conflict if version v would become desired again after its last rollout
// was rolled back. Otherwise a CI job that submits the same files on every run would break a canary each
// time. An operator can still retry the version explicitly, with SetDesiredVersion. The check is skipped
// if wasRemoved is true, which means that the module has no desired version.
func checkNotRolledBack(t *store.Tx, v api.ModuleVersion, wasRemoved bool) error {
	if v.Desired || wasRemoved {
		return nil
	}
	all, err := findRollouts(t, rolloutsByModuleQuery, api.MaxPageSize, v.Name, false)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.To.Version == v.Version })
	if i < 0 || all[i].State != api.RolloutRolledBack {
		return nil
	}
	return api.Problemf(api.CodeConflict, "this definition is version %d of module %s, which was rolled back: %s; "+
		"correct or revert it, or try it again with muster module use %[2]s %[1]d", v.Version, v.Name, all[i].Reason)
}

// storeModule returns the stored version that equals m, adding it if necessary.
// wasRemoved reports whether the module already existed with no desired version.
func storeModule(t *store.Tx, m module.Module) (v api.ModuleVersion, wasRemoved bool, err error) {
	all, err := store.FindModules(t, modulesByNameQuery, m.Name)
	if err != nil {
		return v, false, err
	}
	// The original definition of a version that a rollback has restored selects that version with its own
	// rule. A new version would grant again the access that the failed version revoked.
	if i := slices.IndexFunc(all, func(o api.ModuleVersion) bool { return o.KeptRule != nil }); i >= 0 {
		all[i].KeptRule = nil
		if err := loadModuleDocument(t, &all[i]); err != nil {
			return v, false, err
		}
		if isDesired(m, all[i:i+1]) {
			all[i].Place = m.Place.String()
			return all[i], false, nil
		}
	}
	if i := duplicateCandidate(m, all); i >= 0 {
		if err := loadModuleDocument(t, &all[i]); err != nil {
			return v, false, err
		}
	}
	numbered, found, err := nextVersion(m, all)
	if err != nil {
		return v, false, err
	}
	if found != nil {
		return *found, isRemoved(all), nil
	}
	v, err = putModule(t, numbered)
	return v, isRemoved(all), err
}

// isRemoved reports whether a module has versions, but no desired one.
func isRemoved(versions []api.ModuleVersion) bool {
	return len(versions) > 0 && !slices.ContainsFunc(versions, func(v api.ModuleVersion) bool { return v.Desired })
}

// deployModule makes v the desired version at an operator's request, and sets v.Notes. It refuses a
// change that would harm a module, for example by ending most of its placements, unless the operator has
// listed that module in confirmedModules. wasRemoved says that v's module had no desired version.
func deployModule(t *store.Tx, v *api.ModuleVersion, wasRemoved bool, confirmedModules []string) (err error) {
	if err := GuardChange(t, confirmedModules, func() error { return setDesiredModule(t, v) }); err != nil {
		return err
	}
	v.Notes, err = deploymentNotes(t, v.Document, wasRemoved)
	if v.KeptRule != nil {
		v.Notes = append(v.Notes, "it keeps the placement rule from before the rollback ("+v.Place+"); to change that, apply a definition")
	}
	return err
}

// deploymentNotes returns notes for the operator about a module that has just become desired: what becomes
// of its old placements if it had been removed, and which of its dependencies are missing.
func deploymentNotes(t *store.Tx, m *module.Module, wasRemoved bool) (notes []string, err error) {
	if wasRemoved {
		_, target, err := t.Store.FindTargetBlueprint(t)
		if err != nil {
			return nil, err
		}
		notes = append(notes, planner.DescribeReturn(target, m.Name))
	}
	// A mistyped label in a negated term selects every node. It is no error, because the label may be set later.
	isNegated := func(term selector.Term) bool { return term.Negated }
	if where := m.Place.Where; slices.ContainsFunc(where.Terms(), isNegated) {
		_, err := store.SelectNodes(t, where.String())
		if doubt, isProblem := errors.AsType[*api.Problem](err); isProblem && len(doubt.Errors) > 0 {
			notes = append(notes, "check place.where of module "+m.Name+": "+doubt.Errors[0].Message)
		} else if err != nil {
			return nil, err
		}
	}
	for _, name := range m.After {
		all, err := store.FindModules(t, modulesByNameQuery, name)
		if err != nil {
			return nil, err
		}
		if len(all) == 0 || isRemoved(all) {
			notes = append(notes,
				fmt.Sprintf("module %s gets no new placements until you add module %s, which it depends on", m.Name, name))
		}
	}
	return notes, nil
}

// duplicateCandidate returns the index of the stored version that m could duplicate, or -1. That is the
// version with m's number or, if m has no number, the newest. The versions must be sorted newest first.
func duplicateCandidate(m module.Module, versions []api.ModuleVersion) int {
	if m.Version == 0 && len(versions) > 0 {
		return 0
	}
	return slices.IndexFunc(versions, func(o api.ModuleVersion) bool { return o.Version == m.Version })
}

// nextVersion returns m with its version number assigned, after validating it. If a stored version has
// identical content, it returns that version as the result found instead. storedVersions holds the
// module's stored versions, newest first. The one that duplicateCandidate selects must have its document
// loaded.
func nextVersion(m module.Module, storedVersions []api.ModuleVersion) (numbered module.Module, found *api.ModuleVersion, err error) {
	newest := int64(0)
	if len(storedVersions) > 0 {
		newest = storedVersions[0].Version
	}
	if i := duplicateCandidate(m, storedVersions); i >= 0 {
		same := m
		same.Version = storedVersions[i].Version
		if storedVersions[i].Document.Equal(&same) {
			return m, &storedVersions[i], nil
		}
		if m.Version != 0 {
			return m, nil, api.Problemf(api.CodeConflict, "version %d of module %s already exists with different content; "+
				"omit the version to create version %d", m.Version, m.Name, newest+1)
		}
	}
	switch {
	case m.Version == 0:
		m.Version = newest + 1
	case m.Version < newest:
		return m, nil, api.Invalid("version", "module %s is at version %d; "+
			"use a higher number, or omit the version to create version %d", m.Name, newest, newest+1)
	}
	return m, nil, checkModule(m)
}

// checkModule validates a module and reports all errors. It rejects literal secrets,
// because anyone who can read a blueprint could read them.
func checkModule(m module.Module) error {
	errs := append(m.Validate(), checkSelectors(m)...)
	if len(errs) == 0 {
		errs = m.CheckCycles()
	}
	for k, list := range m.ResourceLists() {
		for i := range list {
			f := list[i].File
			if f == nil || !f.Secret {
				continue
			}
			if f.Content != "" || f.ContentBase64 != "" {
				errs = append(errs, resource.FieldError{
					Field: fmt.Sprintf("%s[%d].file.content", module.ResourceListFields[k], i),
					Message: fmt.Sprintf("file %s contains a literal secret, which would be visible in stored blueprints and their diffs; "+
						"store it with muster secret set NAME and reference it in a template ({{ secret_NAME }}), "+
						"or grant the secret to the node ({{ grant_PROVIDER_password }}); "+
						"see muster machine credential grant --help", f.Path),
				})
			}
		}
	}
	if len(errs) == 0 {
		return nil
	}
	return api.InvalidDocument("module "+m.Name+" cannot be added", errs)
}

// checkSelectors reports label selectors that are invalid and so could never match.
func checkSelectors(m module.Module) (errs []resource.FieldError) {
	check := func(field, key, value string) {
		if err := api.ValidateLabel(key, value); err != nil {
			errs = append(errs, resource.FieldError{Field: field, Message: err.(*api.Problem).Errors[0].Message})
		}
	}
	checkTerms := func(field string, s module.Selector) {
		for _, term := range s.Terms() {
			if s.IsText() && api.DiskSelectorKeys.Has(term.Key) {
				continue // it may be a property, whose values are not those of labels
			}
			if term.Values == nil {
				check(field, term.Key, "any")
			}
			for _, value := range term.Values {
				check(field, term.Key, value)
			}
		}
	}
	checkTerms("place.where", m.Place.Where)
	checkTerms("place.where_disk", m.Place.WhereDisk)
	for _, text := range m.Rollout.Order {
		checkTerms("rollout.order", module.NewSelector(text))
	}
	if m.Place.Spread != "" {
		check("place.spread", m.Place.Spread, "any") // spread names only a key, so any valid value will do
	}
	return errs
}

// putModule stores m as a new version that is not yet desired, and audits that.
func putModule(t *store.Tx, m module.Module) (v api.ModuleVersion, err error) {
	document, err := json.Marshal(m)
	if err != nil {
		return v, err
	}
	v = api.ModuleVersion{
		Name: m.Name, Version: m.Version, Place: m.Place.String(),
		AddedAt: t.Now, AddedBy: t.Caller.String(), Document: &m,
	}
	if _, err := t.Exec(addModuleQuery, v.Name, v.Version, string(document), v.Place, false, t.Now, v.AddedBy); err != nil {
		return v, err
	}
	_, err = t.Audit(actionAddModule, "module/"+v.Name, db.Detail{"version": v.Version, "place": v.Place, "resources": len(m.Resources)})
	return v, err
}

// setDesiredModule makes v the only desired version of its module.
func setDesiredModule(t *store.Tx, v *api.ModuleVersion) error {
	current, err := findDesiredModule(t, v.Name)
	if err != nil {
		return err
	}
	v.Desired = true
	if current.Equal(v.Document) {
		return nil
	}
	showModuleChange(t, v.Name, current, *v.Document)
	if err := generateSecrets(t, v.Document.GenerateSecrets); err != nil {
		return err
	}
	if err := store.CheckSecretsExist(t, v.Document.Secrets()); err != nil {
		return err
	}
	if current.Version != 0 {
		if err := clearDesiredModule(t, v.Name, v.Document.Resources); err != nil {
			return err
		}
	}
	rule, err := json.Marshal(v.KeptRule)
	if err != nil {
		return err
	}
	if err := t.UpdateOne(setDesiredQuery, v.Name, v.Version, string(rule)); err != nil {
		return err
	}
	_, err = t.Audit(actionSetDesiredModule, "module/"+v.Name, db.Detail{"from": current.Version, "to": v.Version})
	return err
}

// findDesiredModule returns the desired version of a module, or the zero Module if there is none.
func findDesiredModule(from db.Querier, name string) (module.Module, error) {
	all, err := store.FindModules(from, desiredModuleQuery, name)
	if err != nil {
		return module.Module{}, err
	}
	if len(all) == 0 {
		return module.Module{}, nil
	}
	return *all[0].Document, nil
}

// clearDesiredModule leaves a module without a desired version. nextResources holds the resources of the
// version that will become desired, or is nil if the module is being removed. Access that only the old
// version granted, such as an SSH key, is audited as revoked.
func clearDesiredModule(t *store.Tx, name string, nextResources []resource.Resource) error {
	prev, err := findDesiredModule(t, name)
	if err != nil {
		return err
	}
	if err := t.AuditRevokedAccess("module/"+name, prev.Resources, nextResources); err != nil {
		return err
	}
	return t.UpdateOne(clearDesiredQuery, name)
}

// RevokeModuleAccess replaces a module's desired version with a new version from which the revoked access
// is removed, and returns the new version's number. It returns 0 and changes nothing if the desired
// version grants none of that access.
func RevokeModuleAccess(t *store.Tx, name string, revoked []resource.Access) (int64, error) {
	m, err := findDesiredModule(t, name)
	if err != nil {
		return 0, err
	}
	kept, changed := blueprint.WithoutAccess(m.Resources, revoked)
	if !changed {
		return 0, nil
	}
	m.Version, m.Resources = 0, kept
	v, _, err := storeModule(t, m)
	if err != nil {
		return 0, err
	}
	return v.Version, setDesiredModule(t, &v)
}

// SetDesiredVersion makes an existing version the desired version of its module. If a rollback has already
// returned the module to that version, the fleet's status stops reporting the rollback.
func (op Operations) SetDesiredVersion(ctx context.Context, name string, version int64, confirm ...string) (v api.ModuleVersion, err error) {
	err = op.Write(ctx, "selecting a module version", op.Now(), op.by, func(t *store.Tx) error {
		all, err := store.FindModules(t, modulesByNameQuery, name)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(all, func(o api.ModuleVersion) bool { return o.Version == version })
		switch {
		case len(all) == 0:
			return moduleNotFound(name)
		case i < 0:
			return api.Problemf(api.CodeNotFound, "module %s has no version %d; the newest is %d", name, version, all[0].Version)
		}
		v = all[i]
		if err := loadModuleDocument(t, &v); err != nil {
			return err
		}
		wasDesired := v.Desired
		assumeVersion(ctx, v) // lets a dry run preview the impact of deploying v
		if err := deployModule(t, &v, isRemoved(all), confirm); err != nil {
			return err
		}
		if !wasDesired {
			return nil
		}
		// The version was already desired, so no new rollout will start and replace the record of a
		// rollback. The operator's choice is therefore recorded in the existing rollout.
		return op.editRollouts(t, confirm, func(_ *store.Tx, b *api.Blueprint) error {
			acknowledgeRollback(b, v, op.by)
			return nil
		})
	})
	return v, err
}

func moduleNotFound(name string) error {
	return api.Problemf(api.CodeNotFound, "there is no module %.64q", name)
}

// RemoveModule leaves a module with no desired version, so the planner removes its
// placements. The versions are retained.
func (op Operations) RemoveModule(ctx context.Context, name string, confirm ...string) error {
	core.Assume(ctx, planner.WhatIf{RemoveModules: []string{name}}) // lets a dry run preview the impact
	return op.Write(ctx, "removing a module", op.Now(), op.by, func(t *store.Tx) error {
		current, err := findDesiredModule(t, name)
		if err != nil {
			return err
		}
		showModuleChange(t, name, current, module.Module{})
		return GuardChange(t, confirm, func() error { return removeModule(t, name) })
	})
}

// removeModule leaves a module without a desired version, and audits that. It is idempotent.
func removeModule(t *store.Tx, name string) error {
	all, err := store.FindModules(t, modulesByNameQuery, name)
	if err != nil {
		return err
	}
	if len(all) == 0 {
		return moduleNotFound(name)
	}
	i := slices.IndexFunc(all, func(v api.ModuleVersion) bool { return v.Desired })
	if i < 0 {
		return nil
	}
	if err := clearDesiredModule(t, name, nil); err != nil {
		return err
	}
	_, err = t.Audit(ActionRemoveModule, "module/"+name, db.Detail{"from": all[i].Version})
	return err
}

// Modules returns one page of modules: the desired version of each, or its newest if none
// is desired, without documents.
func (s *Service) Modules(ctx context.Context, f api.ModuleFilter) (api.Page[api.ModuleVersion], error) {
	q := moduleList.Page(f.Paging)
	q.Where(`desired OR NOT EXISTS (SELECT 1 FROM modules m WHERE m.name = modules.name AND (m.desired OR m.version > modules.version))`)
	q.Search(f.Search, "name")
	return db.QueryPage(ctx, s.DB, "listing modules", q, store.ScanModule)
}

// ModuleVersions returns one page of a module's versions. They are redacted for a caller who may not
// change the plan.
func (op Operations) ModuleVersions(ctx context.Context, f api.ModuleVersionFilter) (api.Page[api.ModuleVersion], error) {
	page, err := op.ListModuleVersions(ctx, f)
	if err != nil {
		return page, err
	}
	if !op.by.May(api.ActPlanChange) {
		for i, v := range page.Items {
			page.Items[i].Document = new(v.Document.Redacted())
		}
	}
	return page, nil
}

// ListModuleVersions returns one page of a module's versions.
func (s *Service) ListModuleVersions(ctx context.Context, f api.ModuleVersionFilter) (api.Page[api.ModuleVersion], error) {
	q := moduleVersionList.Page(f.Paging)
	q.Where("name = $1", f.Module)
	page, err := db.QueryPage(ctx, s.DB, "reading a module", q, store.ScanModule)
	if err != nil {
		return page, err
	}
	if len(page.Items) == 0 && f.After == "" {
		return page, moduleNotFound(f.Module)
	}
	return page, nil
}

// DesiredModules returns the desired module versions, sorted by name.
func (s *Service) DesiredModules(ctx context.Context) (all []module.Module, err error) {
	err = s.Read(ctx, "reading the desired modules", func(r *db.ReadTx) error {
		found, err := store.FindModules(r, store.DesiredModulesQuery)
		all = make([]module.Module, 0, len(found))
		for _, v := range found {
			all = append(all, *v.Document)
		}
		return err
	})
	return all, err
}
