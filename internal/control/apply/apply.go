package apply

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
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
func (op Operations) Apply(ctx context.Context, r api.ApplyRequest) (result api.ApplyResult, err error) {
	// The permission for the boot policy is checked only if that differs.
	if err := op.by.Require(api.ActMachineChange, "apply a configuration"); err != nil {
		return result, err
	}
	if len(r.Modules)+len(r.Nodes)+len(r.ExpectedMachines) == 0 && r.BootPolicy == nil {
		return result, api.Problemf(api.CodeInvalid, "cannot apply the configuration: it is empty")
	}
	if len(r.ExpectedMachines) > api.MaxImportRows {
		return result, api.Invalid("expected_machines", "must contain at most %d machines", api.MaxImportRows)
	}
	err = op.Write(ctx, "applying a configuration", op.Now(), op.by, func(t *store.Tx) error {
		before, err := findObjects(t)
		if err != nil {
			return err
		}
		var invalid store.FieldErrors
		var notes []string
		review, err := planning.ReviewChange(t, func() (err error) {
			notes, err = applyObjects(t, r, &invalid)
			return err
		})
		if err != nil {
			return err
		}
		if err := applyError(r, review, invalid); err != nil {
			return err
		}
		after, err := findObjects(t)
		if err != nil {
			return err
		}
		core.Assume(ctx, describeChange(before, after))
		result = api.ApplyResult{DryRun: r.DryRun, Changes: compareObjects(before, after), Impacts: review.Impacts, Notes: notes}
		result.Versions = map[string]int64{}
		for _, m := range r.Modules {
			result.Versions[m.Name] = after[objectKey{api.ObjectModule, m.Name}].value.(module.Module).Version
		}
		if r.DryRun {
			return errRollBackApply
		}
		return planning.Accept(t, review, r.Confirm)
	})
	if err != nil && err != errRollBackApply {
		return api.ApplyResult{}, err
	}
	return result, nil
}

// describeChange returns how modules and labels differ between two states of the configuration.
func describeChange(before, after map[objectKey]object) (w planner.WhatIf) {
	for _, key := range sortedObjectKeys(before) {
		if _, remains := after[key]; key.kind == api.ObjectModule && !remains {
			w.RemoveModules = append(w.RemoveModules, key.id)
		}
	}
	w.Labels = map[string]api.LabelChange{}
	for _, key := range sortedObjectKeys(after) {
		switch now := after[key].value.(type) {
		case module.Module:
			if was, _ := before[key].value.(module.Module); was.Version != now.Version {
				w.AddModules = append(w.AddModules, now)
			}
		case api.NodeLabels:
			was, _ := before[key].value.(api.NodeLabels)
			if maps.Equal(was.Labels, now.Labels) {
				continue
			}
			removed := slices.DeleteFunc(slices.Collect(maps.Keys(was.Labels)), func(label string) bool { _, kept := now.Labels[label]; return kept })
			w.Nodes, w.Labels[key.id] = append(w.Nodes, key.id), api.LabelChange{Set: now.Labels, Remove: removed}
		}
	}
	return w
}

func (op Operations) Export(ctx context.Context) (api.Configuration, error) {
	for _, a := range []api.Action{api.ActPolicyRead, api.ActNodeRead, api.ActMachineRead} { // beyond that of the route
		if err := op.by.Require(a, "export the configuration"); err != nil {
			return api.Configuration{}, err
		}
	}
	c, err := op.ExportConfiguration(ctx)
	if err != nil || op.by.May(api.ActPlanChange) {
		return c, err
	}
	// A redacted export could not be applied.
	for _, m := range c.Modules {
		redacted := m.Redacted()
		for i, hook := range m.OnExpunge {
			if hook != redacted.OnExpunge[i] {
				return api.Configuration{}, api.Problemf(api.CodeForbidden, "cannot export module %s: read-only callers may not see its webhook URL; use an admin account or a deploy key", m.Name)
			}
		}
		if !m.Equal(&redacted) {
			return api.Configuration{}, api.Problemf(api.CodeForbidden, "cannot export module %s: read-only callers may not see its environments, secret files or download credentials; use an admin account or a deploy key", m.Name)
		}
	}
	return c, nil
}

// errRollBackApply rolls back the transaction of a dry run.
var errRollBackApply = api.Problemf(api.CodeConflict, "dry run: nothing was changed")

// maxApplyErrors is the maximum number of errors listed for a rejected apply.
const maxApplyErrors = 100

// applyObjects applies each kind that r contains.
func applyObjects(t *store.Tx, r api.ApplyRequest, invalid *store.FieldErrors) (notes []string, err error) {
	if r.BootPolicy != nil {
		if err := invalid.Collect("boot_policy", netboot.ApplyBootPolicy(t, *r.BootPolicy)); err != nil {
			return nil, err
		}
	}
	if len(r.ExpectedMachines) > 0 { // before the nodes, whose own labels take precedence
		if err := registration.ApplyExpected(t, r.ExpectedMachines, r.Prune, invalid); err != nil {
			return nil, err
		}
	}
	if len(r.Nodes) > 0 {
		if err := nodes.ApplyLabels(t, r.Nodes, r.Prune, invalid); err != nil {
			return nil, err
		}
	}
	if len(r.Modules) == 0 {
		return nil, nil
	}
	return planning.ApplyModules(t, r.Modules, r.Prune, invalid)
}

// applyError returns one problem for all invalid fields and obstacles, or nil.
func applyError(r api.ApplyRequest, review planning.Review, invalid store.FieldErrors) error {
	for _, o := range review.Obstacles {
		if i := slices.IndexFunc(r.Modules, func(m module.Module) bool { return m.Name == o.Module }); i >= 0 {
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

// ExportConfiguration returns the current configuration, in a form that applies without changes.
func (s *Service) ExportConfiguration(ctx context.Context) (c api.Configuration, err error) {
	err = s.Snapshot(ctx, "exporting the configuration", func(r *db.ReadTx) error {
		all, err := findObjects(r)
		c = api.Configuration{}
		for _, key := range sortedObjectKeys(all) {
			switch v := all[key].value.(type) {
			case module.Module:
				v.Version = 0 // so that an edited copy becomes the next version
				c.Modules = append(c.Modules, v)
			case api.BootPolicy:
				c.BootPolicy = &v
			case api.NodeLabels:
				if len(v.Labels) > 0 {
					c.Nodes = append(c.Nodes, v)
				}
			case api.ExpectedRow:
				c.ExpectedMachines = append(c.ExpectedMachines, v)
			}
		}
		return err
	})
	return c, err
}

// An objectKey identifies an object even if its name changes.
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
func findObjects(from db.Querier) (map[objectKey]object, error) {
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
	policy.Seq, policy.AdoptDisks = 0, cmp.Or(policy.AdoptDisks, api.AdoptExplicit)
	all[objectKey{kind: api.ObjectBootPolicy}] = object{value: policy}
	live, err := store.FindLiveNodes(from)
	if err != nil {
		return nil, err
	}
	index := nodes.NewIndex(live)
	for _, n := range live {
		name := index.Name(n)
		all[objectKey{api.ObjectNode, n.ID}] = object{name, api.NodeLabels{Node: name, Labels: n.Labels}}
	}
	expected, err := registration.FindAllExpected(from)
	for _, x := range expected {
		all[objectKey{api.ObjectExpectedMachine, x.ID}] = object{inventory.ExpectedName(x.ExpectedRow), x.ExpectedRow}
	}
	return all, err
}

// sortedObjectKeys returns the keys of all, by kind and name.
func sortedObjectKeys(all map[objectKey]object) []objectKey {
	return slices.SortedFunc(maps.Keys(all), func(a, b objectKey) int {
		return cmp.Or(cmp.Compare(slices.Index(api.ObjectKinds, a.kind), slices.Index(api.ObjectKinds, b.kind)),
			cmp.Compare(all[a].name, all[b].name), cmp.Compare(a.id, b.id))
	})
}

func compareObjects(before, after map[objectKey]object) []api.ObjectChange {
	either := maps.Clone(before)
	maps.Copy(either, after)
	changes := []api.ObjectChange{}
	for _, key := range sortedObjectKeys(either) {
		c := api.ObjectChange{Change: api.ObjectChanged, Kind: key.kind, Name: either[key].name}
		old, next := before[key].value, after[key].value
		switch {
		case next == nil:
			c.Change = api.ObjectRemoved
		case old == nil:
			c.Change = api.ObjectAdded
			fallthrough
		default:
			if c.Fields = fielddiff.Compare(comparableForm(old), comparableForm(next)); len(c.Fields) == 0 {
				continue
			}
		}
		changes = append(changes, c)
	}
	return changes
}

// comparableForm keys a module's resources by reference, so that inserting one does not
// appear to change all those after it. It leaves other objects as they are.
func comparableForm(v any) any {
	m, ok := v.(module.Module)
	if !ok {
		return v
	}
	fields := jsonFields(m)
	delete(fields, "module") // the change has the name
	delete(fields, "resources")
	for _, r := range m.Resources {
		own, kind := jsonFields(r), string(r.Kind())
		maps.Copy(own, jsonFields(own[kind])) // the reference has the kind
		delete(own, kind)
		fields[fmt.Sprintf("resources[%s]", r.Ref())] = own
	}
	return fields
}

// jsonFields returns the fields of v, which was decoded from a JSON object.
func jsonFields(v any) (fields map[string]any) {
	text, _ := json.Marshal(v)
	in := json.NewDecoder(bytes.NewReader(text))
	in.UseNumber()
	_ = in.Decode(&fields)
	return fields
}
