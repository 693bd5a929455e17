package planning

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/fielddiff"
)

// Rollout returns a rollout with its progress, and with as much of its diff as the caller may see.
func (op Operations) Rollout(ctx context.Context, ref string) (api.RolloutDetail, error) {
	d, err := op.Service.Rollout(ctx, ref)
	if err != nil {
		return d, err
	}
	if op.by.Selector != "" {
		return d, nil // a diff is not filtered by node
	}
	d.Changes, err = db.Load(ctx, op.Snapshot, "reading what a rollout changes", func(r *db.ReadTx) ([]api.ObjectChange, error) {
		return op.findChanges(r, d.Rollout)
	})
	return d, err
}

// findChanges returns the diff of rollout r. Only the target blueprint has the inputs, and only the node's row has its
// own declaration, so those are missing once a later change has followed r.
func (op Operations) findChanges(from *db.ReadTx, r api.Rollout) (all []api.ObjectChange, err error) {
	switch r.Kind {
	case api.RolloutReboot:
		return imageChanges(r), nil
	case api.RolloutOwn:
		return op.findOwnChanges(from, r)
	case api.RolloutModule:
		if all, err = op.findVersionChanges(from, r); err != nil {
			return nil, err
		}
	}
	_, target, err := op.FindTargetBlueprint(from)
	return append(all, inputChanges(target, r, op.by)...), err
}

// findVersionChanges compares the module versions at the two ends of rollout r.
func (op Operations) findVersionChanges(from db.Querier, r api.Rollout) ([]api.ObjectChange, error) {
	if r.From.Version == 0 { // clients poll a rollout, so do not send them the whole module
		return []api.ObjectChange{{Change: api.ObjectAdded, Kind: api.ObjectModule, Name: r.Module}}, nil
	}
	before := api.ModuleVersion{Name: r.Module, Version: r.From.Version}
	after := api.ModuleVersion{Name: r.Module, Version: r.To.Version}
	if r.RollbackOf != "" { // it begins where the undone rollout led
		undone, err := findRollouts(from, rolloutByIDQuery, r.RollbackOf)
		if err != nil {
			return nil, err
		}
		if len(undone) > 0 {
			before.Version = undone[0].To.Version
		}
	}
	if err := cmp.Or(loadModuleDocument(from, &before), loadModuleDocument(from, &after)); err != nil {
		return nil, err
	}
	if before.Document == nil || after.Document == nil {
		return nil, nil
	}
	if r.RollbackOf != "" {
		after.Document = after.Document.WithRuleOf(before.Document)
	}
	return diffOf(api.ObjectModule, r.Module, moduleForDiff(*before.Document, op.by), moduleForDiff(*after.Document, op.by)), nil
}

// findOwnChanges compares a node's own declaration in the unfinished rollout r with the last one that was verified.
func (op Operations) findOwnChanges(from db.Querier, r api.Rollout) ([]api.ObjectChange, error) {
	own, err := store.FindOwnDeclaration(from, r.Own.NodeID)
	if err != nil {
		return nil, err
	}
	if own.Rollout != r.ID || !op.by.May(api.ActNodeRead) {
		return nil, nil
	}
	before, beforeErr := op.OpenVerifiedOwn(own)
	after, afterErr := op.OpenOwn(own)
	err = cmp.Or(beforeErr, afterErr)
	if errors.Is(err, store.ErrUndecryptable) {
		return nil, nil // the rollout's progress can be shown all the same
	}
	if err != nil {
		return nil, err
	}
	return diffOf(store.DiffDeclaration, r.Own.Node, store.DeclarationForDiff(before, op.by), store.DeclarationForDiff(after, op.by)), nil
}

// diffOf returns the change of one object as a list, which is empty if the values are alike.
func diffOf(kind api.ObjectKind, name string, from, to any) []api.ObjectChange {
	if c, differs := fielddiff.Object(kind, name, from, to); differs {
		return []api.ObjectChange{c}
	}
	return nil
}

// showModuleChange adds the change of a module to the diff of a dry run. The zero Module stands for none.
func showModuleChange(t *store.Tx, name string, from, to module.Module) {
	t.ShowChange(api.ObjectModule, name, moduleForDiff(from, t.Caller), moduleForDiff(to, t.Caller))
}

// moduleForDiff returns m as the given caller may see it. It returns nil for the zero Module.
func moduleForDiff(m module.Module, by api.Caller) any {
	switch {
	case m.Name == "":
		return nil
	case by.May(api.ActPlanChange):
		return m
	}
	return m.Redacted()
}

// imageChanges returns the images that rollout r has replaced so far.
func imageChanges(r api.Rollout) (all []api.ObjectChange) {
	for _, n := range r.Nodes {
		if n.ChangedImage() {
			image := api.FieldChange{Field: "image", From: n.Previous.Name, To: n.Image.Name}
			all = append(all, api.ObjectChange{Change: api.ObjectChanged, Kind: api.ObjectNode, Name: n.Title, Fields: []api.FieldChange{image}})
		}
	}
	return all
}

// inputChanges returns the inputs that rollout r changes on each node of b, which may be nil. A secret is shown by the
// number of its version, and a list of members by its digest.
func inputChanges(b *api.Blueprint, r api.Rollout, by api.Caller) (all []api.ObjectChange) {
	if b == nil || len(r.Inputs) == 0 {
		return nil
	}
	for i := range b.Nodes {
		n := &b.Nodes[i]
		var fields []api.FieldChange
		for at := range n.Placements {
			for _, c := range n.Placements[at].Changes {
				if c.Rollout != r.ID {
					continue
				}
				if f := describeInput(c, by); !slices.Contains(fields, f) {
					fields = append(fields, f)
				}
			}
		}
		if len(fields) > 0 {
			all = append(all, api.ObjectChange{Change: api.ObjectChanged, Kind: api.ObjectNode, Name: cmp.Or(n.Hostname, n.ID), Fields: fields})
		}
	}
	slices.SortFunc(all, func(a, b api.ObjectChange) int { return strings.Compare(a.Name, b.Name) })
	return all
}

// describeInput returns the change of an input as the given caller may see it; compare HidePlacementValues.
func describeInput(c api.InputChange, by api.Caller) api.FieldChange {
	f := api.FieldChange{Field: c.Name, From: c.From, To: c.To}
	if c.Undone {
		f.From, f.To = c.To, c.From
	}
	switch {
	case api.IsSecretInput(c.Name):
		f.From, f.To = "version "+f.From, "version "+f.To
	case strings.HasPrefix(c.Name, module.ValuePrefix) && !by.May(api.ActPlanChange):
		f.From, f.To = resource.Hidden, resource.Hidden
	}
	return f
}
