package apply

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/fielddiff"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/planner"
)

// Apply makes the fleet match a configuration in one transaction. A dry run performs the changes
// and rolls them back, so it finds the same errors.
func (op Operations) Apply(ctx context.Context, r api.ApplyRequest) (api.ApplyResult, error) {
	// The permission to change the boot policy is checked later, and only if the policy would change.
	if err := op.by.Require(api.ActMachineChange, "apply a configuration"); err != nil {
		return api.ApplyResult{}, err
	}
	if slices.ContainsFunc(r.Nodes, api.NodeConfiguration.Declares) {
		if err := op.by.Require(api.ActDeclare, "set the values or resources of a node"); err != nil {
			return api.ApplyResult{}, err
		}
	}
	if err := checkRequest(r); err != nil {
		return api.ApplyResult{}, err
	}
	var result api.ApplyResult
	err := op.Write(ctx, "applying a configuration", op.Now(), op.by, func(t *store.Tx) error {
		a := &application{Service: op.Service, t: t, request: r}
		review, err := a.run(ctx)
		if err != nil {
			return err
		}
		result = a.result
		if r.DryRun {
			return errRollBackApply
		}
		// Commit only if r.Confirm names every module that the change harms.
		return planning.Accept(t, review, r.Confirm)
	})
	if err != nil && err != errRollBackApply {
		return api.ApplyResult{}, err
	}
	return result, nil
}

// checkRequest makes the checks that need no transaction.
func checkRequest(r api.ApplyRequest) error {
	hasSettings := r.BootPolicy != nil || r.Budget != nil || r.Maintenance != nil
	if len(r.Modules)+len(r.Nodes)+len(r.ExpectedMachines) == 0 && !hasSettings {
		return api.Problemf(api.CodeInvalid, "cannot apply the configuration: it is empty")
	}
	if len(r.ExpectedMachines) > api.MaxImportRows {
		return api.Invalid("expected_machines", "must contain at most %d machines", api.MaxImportRows)
	}
	return nil
}

// An application is the work on one request, within its transaction.
type application struct {
	*Service
	t          *store.Tx
	request    api.ApplyRequest
	restricted bool // nothing in the outcome may depend on what a read-only caller cannot see; see preview.go

	nodes   []*api.Node         // the node that each of request.Nodes names, or nil
	patch   *api.RecurringPatch // set if the request starts or widens recurring patching
	invalid store.FieldErrors
	result  api.ApplyResult
}

// run makes the changes and describes them in a.result. The caller must roll them back if run fails, or if
// the operator has not accepted the review.
func (a *application) run(ctx context.Context) (planning.Review, error) {
	before, err := a.findObjects(a.t)
	if err != nil {
		return planning.Review{}, err
	}
	review, err := planning.ReviewApply(a.t, a.restricted, a.applyObjects)
	if err != nil {
		return review, err
	}
	if a.patch != nil {
		// The new schedule covers all selected nodes, including those that join it by a new label.
		review.Impacts = slices.DeleteFunc(review.Impacts, func(i api.Impact) bool { return i.Module == api.PatchImpact })
		review.Impacts = append(review.Impacts, api.Impact{Module: api.PatchImpact, Patch: a.patch})
	}
	if a.restricted {
		review.Obstacles = a.keepCertain(review.Obstacles)
	}
	if err := applyError(a.request, review, a.invalid); err != nil {
		return review, err
	}

	// Describe the changes by comparing the configuration before and after.
	after, err := a.findObjects(a.t)
	if err != nil {
		return review, err
	}
	a.result.DryRun, a.result.Impacts = a.request.DryRun, review.Impacts
	a.result.Versions = map[string]int64{}
	for _, m := range a.request.Modules {
		stored := after[objectKey{api.ObjectModule, m.Name}].value.(module.Module)
		a.result.Versions[m.Name] = stored.Version
	}
	if err := a.describeDeclared(before, after); err != nil {
		return review, err
	}
	if a.restricted {
		before, after = redactObjects(before, resource.AsHidden), redactObjects(after, resource.AsHidden)
		a.result.NotCompared = a.listHiddenFields(before, after)
	} else {
		core.Assume(ctx, describeChange(before, after)) // lets a dry run preview the impact on workloads
		before, after = redactObjects(before, resource.AsHash), redactObjects(after, resource.AsHash)
	}
	a.result.Changes = compareObjects(before, after)
	return review, nil
}

// describeChange returns how modules and nodes' labels and values differ between two states of the configuration,
// in the form of a hypothetical change whose effects the planner can preview.
func describeChange(before, after map[objectKey]object) (w planner.WhatIf) {
	for _, key := range sortedObjectKeys(before) {
		if _, remains := after[key]; key.kind == api.ObjectModule && !remains {
			w.RemoveModules = append(w.RemoveModules, key.id)
		}
	}
	w.Labels, w.Values = map[string]api.LabelChange{}, map[string]map[string]string{}
	for _, key := range sortedObjectKeys(after) {
		switch next := after[key].value.(type) {
		case module.Module:
			if old, _ := before[key].value.(module.Module); !old.Equal(&next) {
				w.AddModules = append(w.AddModules, next)
			}
		case api.NodeConfiguration:
			old, _ := before[key].value.(api.NodeConfiguration)
			sameLabels, sameValues := maps.Equal(old.Labels, next.Labels), maps.Equal(old.Values, next.Values)
			if sameLabels && sameValues {
				continue
			}
			w.Nodes = append(w.Nodes, key.id)
			if !sameValues {
				w.Values[key.id] = next.Values
			}
			var removed []string
			for label := range old.Labels {
				if _, kept := next.Labels[label]; !kept {
					removed = append(removed, label)
				}
			}
			w.Labels[key.id] = api.LabelChange{Set: next.Labels, Remove: removed}
		}
	}
	return w
}

// Export returns the current configuration. It refuses a read-only caller if a module or node has values
// that such a caller may not see.
func (op Operations) Export(ctx context.Context) (api.Configuration, error) {
	if err := op.requireReadAll("export the configuration"); err != nil {
		return api.Configuration{}, err
	}
	c, err := op.ExportConfiguration(ctx)
	if err != nil {
		return c, err
	}
	if op.by.May(api.ActPlanChange) {
		return c, nil
	}
	// Refuse the export instead of redacting it, because a redacted export could not be applied.
	for _, n := range c.Nodes {
		hidden := redactNode(n, resource.AsHidden)
		if len(n.Values) > 0 || slices.ContainsFunc(hidden.Resources, resource.Resource.HasHiddenSecrets) {
			return api.Configuration{}, api.Problemf(api.CodeForbidden,
				"cannot export node %s: read-only callers may not see its values, environments, secret files or download credentials; "+
					"use an admin account or a deploy key", n.Node)
		}
	}
	for _, m := range c.Modules {
		redacted := m.Redacted()
		for i, hook := range m.OnExpunge {
			if hook != redacted.OnExpunge[i] {
				return api.Configuration{}, api.Problemf(api.CodeForbidden,
					"cannot export module %s: read-only callers may not see its webhook URL; "+
						"use an admin account or a deploy key", m.Name)
			}
		}
		if !m.Equal(&redacted) {
			return api.Configuration{}, api.Problemf(api.CodeForbidden,
				"cannot export module %s: read-only callers may not see its environments, secret files or download credentials; "+
					"use an admin account or a deploy key", m.Name)
		}
	}
	return c, nil
}

// requireReadAll checks that the caller may read every kind of object, of which the HTTP route checks only one.
func (op Operations) requireReadAll(operation string) error {
	for _, a := range []api.Action{api.ActPolicyRead, api.ActNodeRead, api.ActMachineRead} {
		if err := op.by.Require(a, operation); err != nil {
			return err
		}
	}
	return nil
}

// errRollBackApply rolls back the transaction of a dry run.
var errRollBackApply = api.Problemf(api.CodeConflict, "dry run: nothing was changed")

// maxApplyErrors is the maximum number of errors listed for a rejected apply.
const maxApplyErrors = 100

// applyObjects applies each kind of object that the request contains, and leaves the other kinds alone. It
// adds validation errors to a.invalid.
func (a *application) applyObjects() (err error) {
	t, r := a.t, a.request
	if r.BootPolicy != nil {
		if err := a.invalid.Collect("boot_policy", netboot.ApplyBootPolicy(t, *r.BootPolicy)); err != nil {
			return err
		}
	}
	// An expected machine (a server that an operator lists in advance) passes its labels on to its node.
	// Apply those first, so that the labels given for the node itself take precedence.
	if len(r.ExpectedMachines) > 0 {
		if err := registration.ApplyExpected(t, r.ExpectedMachines, r.Prune, &a.invalid); err != nil {
			return err
		}
	}
	if len(r.Nodes) > 0 {
		if a.nodes, a.result.Warnings, err = nodes.Resolve(t, r.Nodes, &a.invalid); err != nil {
			return err
		}
		if err := nodes.ApplyLabels(t, r.Nodes, a.nodes, r.Prune, &a.invalid); err != nil {
			return err
		}
	}
	if len(r.Modules) > 0 {
		if a.result.Notes, err = planning.ApplyModules(t, r.Modules, r.Prune, &a.invalid); err != nil {
			return err
		}
	}
	// A node's own resources may use a secret that a module generates, and the patch selector a new label.
	if err := a.applyOwnDeclarations(); err != nil {
		return err
	}
	return a.applyBudget()
}

// applyError returns one problem that lists all invalid fields and all module changes that the
// planner's review found impossible. It returns nil if there are none.
func applyError(r api.ApplyRequest, review planning.Review, invalid store.FieldErrors) error {
	for _, o := range review.Obstacles {
		if o.Node != "" {
			invalid.Addf("nodes", "cannot change node %s: %s", o.Node, o.Reason)
		} else if i := slices.IndexFunc(r.Modules, func(m module.Module) bool { return m.Name == o.Module }); i >= 0 {
			invalid.Addf(fmt.Sprintf("modules[%d].%s", i, o.Field), "%s", o.Reason)
		} else {
			invalid.Addf("prune", "cannot remove module %s: %s", o.Module, o.Reason)
		}
	}
	if len(invalid) == 0 {
		return nil
	}
	p := api.Problemf(api.CodeInvalid, "nothing was changed: the configuration has %s", api.Count(len(invalid), "error"))
	p.Errors = invalid[:min(len(invalid), maxApplyErrors)]
	return p
}

// ExportConfiguration returns the current configuration, in a form that can be passed to Apply, and
// then changes nothing.
func (s *Service) ExportConfiguration(ctx context.Context) (c api.Configuration, err error) {
	err = s.Snapshot(ctx, "exporting the configuration", func(r *db.ReadTx) error {
		all, err := s.findObjects(r)
		if err != nil {
			return err
		}
		c = api.Configuration{}
		for _, key := range sortedObjectKeys(all) {
			switch v := all[key].value.(type) {
			case module.Module:
				v.Version = 0 // without a number, applying an edited copy creates the module's next version
				c.Modules = append(c.Modules, v)
			case api.BootPolicy:
				c.BootPolicy = &v
			case api.NodeConfiguration:
				if len(v.Labels) > 0 || v.Declares() {
					c.Nodes = append(c.Nodes, redactNode(v, resource.AsHash))
				}
			case api.BudgetConfiguration:
				c.Budget = &v
			case api.MaintenanceConfiguration:
				c.Maintenance = &v
			case api.ExpectedRow:
				c.ExpectedMachines = append(c.ExpectedMachines, v)
			}
		}
		return nil
	})
	return c, err
}

// An objectKey identifies an object of the configuration, such as a module or a node, even if the
// object's display name changes.
type objectKey struct {
	kind api.ObjectKind
	id   string
}

// An object is one element of an api.Configuration.
type object struct {
	name  string
	value any
}

// findObjects returns every object that Apply manages.
func (s *Service) findObjects(from db.Querier) (map[objectKey]object, error) {
	all := map[objectKey]object{}
	desired, err := store.FindModules(from, store.DesiredModulesQuery)
	if err != nil {
		return nil, err
	}
	for _, v := range desired {
		all[objectKey{api.ObjectModule, v.Name}] = object{v.Name, *v.Document}
	}
	policy, err := store.FindBootPolicy(from)
	if err != nil {
		return nil, err
	}
	policy.Seq = 0 // the sequence number of the last change is not part of the configuration
	policy.AdoptDisks = cmp.Or(policy.AdoptDisks, api.AdoptExplicit)
	all[objectKey{kind: api.ObjectBootPolicy}] = object{value: policy}
	budget, err := s.planning.FindBudget(from)
	if err != nil {
		return nil, err
	}
	limits, schedule := splitBudget(budget)
	all[objectKey{kind: api.ObjectBudget}] = object{value: limits}
	all[objectKey{kind: api.ObjectMaintenance}] = object{value: schedule}
	if err := s.addNodes(from, all); err != nil {
		return nil, err
	}
	expected, err := registration.FindAllExpected(from)
	if err != nil {
		return nil, err
	}
	for _, x := range expected {
		all[objectKey{api.ObjectExpectedMachine, x.ID}] = object{inventory.ExpectedName(x.ExpectedRow), x.ExpectedRow}
	}
	return all, nil
}

// sortedObjectKeys returns the keys of the map, sorted by kind and then by the object's name.
func sortedObjectKeys(all map[objectKey]object) []objectKey {
	return slices.SortedFunc(maps.Keys(all), func(a, b objectKey) int {
		return cmp.Or(cmp.Compare(slices.Index(api.ObjectKinds, a.kind), slices.Index(api.ObjectKinds, b.kind)),
			cmp.Compare(all[a].name, all[b].name), cmp.Compare(a.id, b.id))
	})
}

// compareObjects lists the objects that were added, changed or removed, with the fields that differ.
func compareObjects(before, after map[objectKey]object) []api.ObjectChange {
	union := maps.Clone(before)
	maps.Copy(union, after)
	changes := []api.ObjectChange{}
	for _, key := range sortedObjectKeys(union) {
		old, next := before[key].value, after[key].value
		c, differs := fielddiff.Object(key.kind, union[key].name, old, next)
		reordered := compareOrder(old, next)
		if differs || len(reordered) > 0 {
			c.Fields = append(c.Fields, reordered...)
			changes = append(changes, c)
		}
	}
	return changes
}
