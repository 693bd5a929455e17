package apply

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/fielddiff"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/ctxtime"
)

// This file has the restricted preview, for callers who may read the plan but not change it. It runs the code of a
// real apply, and rolls it back. Such a caller chooses the request, and could use any comparison with a stored
// secret to test guesses. So stored secrets are kept from each place that compares or renders: from modules' versions
// by planning.RestrictModule, from nodes' own declarations by delivery.ApplyOwn, from the planner by
// planning.ReviewApply, and from the list of changes by redactObjects.

const (
	// maxRestrictedModules is the most modules that one restricted preview may add or change. With the limit
	// on the request's size, it bounds the time for which one preview holds the write lock.
	maxRestrictedModules = 200
	// restFactor is how much longer than a restricted preview has held the write lock the next one must
	// wait. Together they therefore hold the lock for at most a tenth of the time.
	restFactor = 9
)

// PreviewApply returns what Apply would return, and changes nothing.
func (op Operations) PreviewApply(ctx context.Context, r api.ApplyRequest) (api.ApplyResult, error) {
	r.DryRun = true
	if op.by.May(api.ActPlanChange) {
		return op.Apply(ctx, r)
	}
	if err := op.requireReadAll("preview a configuration"); err != nil {
		return api.ApplyResult{}, err
	}
	if err := checkRequest(r); err != nil {
		return api.ApplyResult{}, err
	}
	if err := op.previews.wait(ctx); err != nil {
		return api.ApplyResult{}, err
	}
	var held time.Duration
	defer func() { op.previews.done(held) }()

	// The preview shows what an admin's apply would do. The database commits nothing in the context of a dry run.
	asAdmin := api.Caller{Operator: op.by.String(), Role: api.Admin}
	var result api.ApplyResult
	err := op.Write(api.WithDryRun(ctx), "previewing a configuration", op.Now(), asAdmin, func(t *store.Tx) error {
		began := time.Now()
		defer func() { held += time.Since(began) }()
		a := &application{Service: op.Service, t: t, request: r, restricted: true}
		if err := a.restrictModules(); err != nil {
			return err
		}
		_, err := a.run(ctx)
		result = a.result
		return err
	})
	if !errors.Is(err, api.ErrDryRun) {
		return api.ApplyResult{}, err
	}
	result.Restricted = true
	return result, nil
}

// restrictModules replaces each module of the request by the result of planning.RestrictModule.
func (a *application) restrictModules() error {
	a.request.Modules = slices.Clone(a.request.Modules)
	changes := 0
	for i, submitted := range a.request.Modules {
		m, changed, err := planning.RestrictModule(a.t, submitted)
		if err != nil {
			return err
		}
		a.request.Modules[i] = m
		if changed {
			changes++
		}
		if changes > maxRestrictedModules {
			return api.Invalid("modules", "a read-only caller can preview changes to at most %d modules; preview fewer files at once", maxRestrictedModules)
		}
	}
	return nil
}

// keepCertain returns the obstacles that do not depend on a value, and turns the others into warnings. The planner
// had placeholders for the hidden values, which may be invalid where the real ones are not.
func (a *application) keepCertain(all []planner.Obstacle) (certain []planner.Obstacle) {
	for _, o := range all {
		m := module.Find(a.request.Modules, o.Module)
		isAboutRendering := o.Field == "module" || o.Field == "place" || o.Field == "resources"
		switch {
		case o.Node != "":
			a.warnUncertain("node "+o.Node, o.Reason)
		case m != nil && len(m.Values) > 0 && isAboutRendering:
			a.warnUncertain("module "+o.Module, o.Reason)
		default:
			certain = append(certain, o)
		}
	}
	return certain
}

func (a *application) warnUncertain(subject, reason string) {
	reason = strings.ReplaceAll(reason, resource.StandIn, resource.Hidden)
	a.result.Warnings = append(a.result.Warnings, fmt.Sprintf("%s may be refused, unless a hidden value prevents this: %s", subject, reason))
}

// redactObjects returns a copy of the objects for display. Modules are redacted only with AsHidden, because whoever
// may see hashes may also read modules in full.
func redactObjects(all map[objectKey]object, as resource.Redaction) map[objectKey]object {
	all = maps.Clone(all)
	for key, o := range all {
		switch v := o.value.(type) {
		case module.Module:
			if as == resource.AsHidden {
				o.value = v.Redacted()
			}
		case api.NodeConfiguration:
			o.value = redactNode(v, as)
		}
		all[key] = o
	}
	return all
}

// listHiddenFields returns the fields that the request gives and that could not be compared, because they are
// hidden in the current object. The arguments are the results of redactObjects.
func (a *application) listHiddenFields(before, after map[objectKey]object) (hidden []api.HiddenField) {
	given := map[objectKey]any{}
	for _, m := range a.request.Modules {
		key := objectKey{api.ObjectModule, m.Name}
		given[key] = after[key].value
	}
	for i, n := range a.nodes {
		if n != nil {
			given[objectKey{api.ObjectNode, n.ID}] = a.request.Nodes[i]
		}
	}
	for _, key := range sortedObjectKeys(before) {
		if given[key] == nil {
			continue
		}
		isGiven := map[string]bool{}
		for _, f := range fielddiff.Compare(nil, comparableForm(given[key])) {
			isGiven[f.Field] = true
		}
		for _, f := range fielddiff.Compare(nil, comparableForm(before[key].value)) {
			// Of a webhook's URL, only the origin is left.
			isWebhook := strings.HasPrefix(f.Field, "on_expunge[") && strings.HasSuffix(f.Field, "].webhook")
			isHidden := isWebhook || strings.HasSuffix(f.To, resource.Hidden)
			if isHidden && isGiven[f.Field] {
				hidden = append(hidden, api.HiddenField{Kind: key.kind, Name: before[key].name, Field: f.Field})
			}
		}
	}
	return hidden
}

// A pacer admits one restricted preview at a time, and leaves the write lock to others in between.
type pacer struct {
	next chan time.Time // holds the earliest start of the next preview, unless one is running
}

func newPacer() *pacer {
	p := &pacer{next: make(chan time.Time, 1)}
	p.next <- time.Time{}
	return p
}

// wait returns once a preview may start, or with an error when ctx ends. Unless it fails, the caller must call done.
func (p *pacer) wait(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case start := <-p.next:
		err := ctxtime.Sleep(ctx, time.Until(start))
		if err != nil {
			p.next <- start
		}
		return err
	}
}

// done ends a preview that has held the write lock for the given time.
func (p *pacer) done(held time.Duration) { p.next <- time.Now().Add(restFactor * held) }
