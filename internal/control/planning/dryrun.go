package planning

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// maxCheckedNodes keeps a dry run that covers many nodes from blocking other database writers. Once the
// requests of a dry run have named this many nodes, the transactions of further requests are skipped,
// provided that they have already described their change with core.Assume. Their impact is still
// previewed; the transaction would only have shown whether the request is refused.
const maxCheckedNodes = 200

// refusalCodes are the errors for which a dry run leaves one request out and continues. Any other error
// ends the dry run. Continuing after an internal error would give a preview that lacks a request that may
// well succeed. Continuing after a denied permission would write an audit entry for every denied request.
var refusalCodes = []api.Code{api.CodeInvalid, api.CodeNotFound, api.CodeConflict, api.CodeGone}

// A rehearsal collects what the requests of a dry run would do.
type rehearsal struct {
	changes  []planner.WhatIf
	nodes    int               // total number of nodes and machines in the changes that have an Event, such as a drain
	gated    api.ImpactPreview // the impacts on modules that the operator would have to confirm
	diff     []api.ObjectChange
	refusals []error // the errors of the requests that would be refused
}

// DryRun runs each request without committing it, and returns the combined impact of all of them. Each
// request describes its change by calling core.Assume. Requests that would be refused are left out,
// with a note. If all would be refused, the first refusal is returned.
func (op Operations) DryRun(ctx context.Context, request api.DryRunRequest) (result api.DryRunResult, err error) {
	if len(request.Requests) == 0 {
		return result, api.Invalid("requests", "name at least one request")
	}
	var r rehearsal
	limited := op.by.Selector != ""
	for _, one := range request.Requests {
		if err := ctx.Err(); err != nil {
			return result, err
		}
		err := r.add(ctx, func(ctx context.Context) error { return op.rehearse(ctx, one) })
		if err == nil {
			continue
		}
		refusal, isProblem := errors.AsType[*api.Problem](err)
		if !isProblem || !slices.Contains(refusalCodes, refusal.Code) {
			return result, err
		}
		if limited {
			// This operator is limited to the nodes that match a selector, and the IDs of all other nodes are
			// masked in responses. If the refusal quoted an ID from the request, the masking would reveal that
			// a node with that ID exists. So replace the message.
			refusal = api.Problemf(refusal.Code, "a request would be refused; send it by itself with dry_run=true to see why")
		}
		r.refusals = append(r.refusals, refusal)
	}
	if len(r.refusals) == len(request.Requests) {
		return result, r.refusals[0]
	}
	if limited {
		r.diff = nil
	}
	result.Changes = r.diff
	if len(r.changes) == 0 && len(r.gated.Modules) == 0 {
		return result, nil
	}

	w, err := planner.Merge(r.changes)
	if err != nil {
		return result, err
	}
	if limited && !isMaintenance(w) {
		return result, api.Problemf(api.CodeForbidden, "cannot preview this change: "+
			"an operator with a selector can preview only a cordon, drain, uncordon or reboot, or a request for a placement")
	}
	if result, err = op.findImpact(ctx, w); err != nil {
		return result, err
	}
	result.Changes = r.diff
	if limited {
		result.Plan = nil
	}
	if n := len(r.refusals); n > 0 {
		result.Impact.Notes = append(result.Impact.Notes,
			"this leaves out "+api.Count(n, "request")+" that would be refused: "+r.refusals[0].Error())
	}
	result.Impact.Afterwards = slices.Concat(w.Unstoppable, result.Impact.Afterwards)
	result.Impact.IncludeNew(r.gated.Modules)
	return result, op.addPatchTurns(ctx, result.Impact)
}

// add runs one request, and records the changes that it describes. It returns the request's error,
// unless the request failed only because it lacks a confirmation.
func (r *rehearsal) add(ctx context.Context, run func(context.Context) error) error {
	var changes []planner.WhatIf
	nodes := 0
	ctx = core.WithAssumptions(ctx, func(w planner.WhatIf) {
		changes = append(changes, w)
		if w.Event != "" {
			nodes += len(w.Nodes) + len(w.Machines)
		}
	})
	var diff []api.ObjectChange
	indexes := map[[2]string]int{} // by kind and name, because a transaction may run twice
	ctx = store.WithDiff(ctx, func(c api.ObjectChange) {
		key := [2]string{string(c.Kind), c.Name}
		if i, isKnown := indexes[key]; isKnown {
			diff[i] = c
			return
		}
		indexes[key] = len(diff)
		diff = append(diff, c)
	})
	err := run(db.SkipDryRunsIf(ctx, func() bool { return nodes > 0 && r.nodes+nodes > maxCheckedNodes }))
	impacts := api.ImpactsOf(err)
	lacksConfirmation := len(impacts) > 0 || api.RecurringPatchOf(err) != nil
	if err != nil && !lacksConfirmation {
		return err
	}
	r.changes = append(r.changes, changes...)
	r.diff = append(r.diff, diff...)
	r.nodes += nodes
	r.gated.Include(impacts)
	return nil
}

// isMaintenance reports whether w is a request for placements, or a cordon, drain, uncordon or reboot that
// is not forced and changes no image. An operator who is limited to some nodes may preview only those.
func isMaintenance(w planner.WhatIf) bool {
	if len(w.Placements) > 0 {
		return true
	}
	events := []api.Event{lifecycle.NoProvision, lifecycle.Quiesce, lifecycle.Resume, planner.WhatIfReboot}
	return slices.Contains(events, w.Event) && !w.Force && w.Image == ""
}

// findImpact previews a change. It first leaves out the machines that the change would not affect:
// those without a node, and those for which a patch has no updates.
func (s *Service) findImpact(ctx context.Context, w planner.WhatIf) (api.DryRunResult, error) {
	if err := s.resolveMachines(ctx, &w); err != nil {
		return api.DryRunResult{}, err
	}
	upToDate, err := s.leaveOutUpToDate(ctx, &w)
	if err != nil {
		return api.DryRunResult{}, err
	}
	if len(w.Order) > 0 {
		w.Groups, err = db.Load(ctx, s.Read, "finding the groups of nodes", func(r *db.ReadTx) (map[string]int, error) {
			return findGroups(r, w.Order, w.Nodes)
		})
		if err != nil {
			return api.DryRunResult{}, err
		}
	}
	result := api.DryRunResult{Impact: new(api.ImpactPreview)}
	if !w.IsZero() {
		d, err := s.Preview(ctx, w)
		if err != nil {
			return result, err
		}
		result = api.DryRunResult{Impact: &d.Impact, Plan: &d.PlanPreview}
	}
	if len(upToDate) > 0 {
		err = s.addUpToDate(ctx, result.Impact, upToDate)
	}
	return result, err
}

// addUpToDate adds to the preview of a patch the nodes that have reported no updates for it. It names their old
// kernels all the same, because the rollout may find a new kernel that needs the room.
func (s *Service) addUpToDate(ctx context.Context, p *api.ImpactPreview, nodes []api.NodeImpact) error {
	if err := s.addTurnEffects(ctx, &api.ImpactPreview{Nodes: nodes}, planner.WhatIf{Patch: new(api.Patch)}); err != nil {
		return err
	}
	var names []string
	for _, n := range nodes {
		names = append(names, n.Name)
		if !n.Leftovers.IsZero() {
			p.Nodes = append(p.Nodes, n)
		}
	}
	p.Notes = append(p.Notes, api.JoinNames(names)+": no such updates, as last reported; nothing will stop there unless the rollout finds some")
	return nil
}

// resolveMachines replaces the server UUIDs in w.Machines by the IDs of their nodes in w.Nodes. A
// machine without a node is dropped, because it runs no workloads.
func (s *Service) resolveMachines(ctx context.Context, w *planner.WhatIf) error {
	if len(w.Machines) == 0 {
		return nil
	}
	nodes, err := db.Load(ctx, s.Read, "finding the nodes of machines", func(r *db.ReadTx) ([]api.Node, error) {
		return store.FindLiveNodes(r)
	})
	if err != nil {
		return err
	}
	byMachine := map[string]string{}
	for _, n := range nodes {
		if n.Policy != api.PolicyExpunged {
			byMachine[n.ServerUUID] = n.ID
		}
	}
	for _, uuid := range w.Machines {
		if id := byMachine[uuid]; id != "" {
			w.Nodes = append(w.Nodes, id)
		}
	}
	w.Machines = nil
	return nil
}

// leaveOutUpToDate applies only if w installs package updates once. It removes from w.Nodes the nodes
// that, by their last report, have no matching updates and need no reboot, and returns them.
func (s *Service) leaveOutUpToDate(ctx context.Context, w *planner.WhatIf) (upToDate []api.NodeImpact, err error) {
	// A recurring patch will also install future updates, so it affects nodes that are up to date today.
	isRecurring := w.Window != nil
	if w.Patch == nil || isRecurring {
		return nil, nil
	}
	if w.Image != "" || len(w.Nodes) > maxCheckedNodes {
		return nil, nil
	}
	var outdated []string
	for _, id := range w.Nodes {
		n, err := s.software.NodeSoftware(ctx, id)
		if err != nil {
			return nil, err
		}
		needsReboot := w.Reboots() && len(n.RebootReasons) > 0
		if !n.UpdatesChecked || needsReboot || len(w.Patch.Select(n.PackageList)) > 0 {
			outdated = append(outdated, id)
		} else {
			upToDate = append(upToDate, api.NodeImpact{ID: id, Name: cmp.Or(n.Hostname, id)})
		}
	}
	w.Nodes = outdated
	return upToDate, nil
}

// recurringTurns describes, for a preview, what a recurring patch does to its nodes in each maintenance
// window.
func recurringTurns(p *api.RecurringPatch) planner.WhatIf {
	return planner.WhatIf{Event: planner.WhatIfReboot, Nodes: p.NodeIDs, Patch: &api.Patch{NoReboot: p.NoReboot}}
}

// addPatchTurns completes the preview p if it is for a change of labels that makes more nodes subject to
// the recurring patch, the scheduled installation of package updates. It adds to p the impact of
// patching and rebooting those nodes.
func (s *Service) addPatchTurns(ctx context.Context, p *api.ImpactPreview) error {
	at := slices.IndexFunc(p.Modules, func(i api.Impact) bool { return i.Patch != nil })
	if at < 0 {
		return nil
	}
	turns, err := s.Preview(ctx, recurringTurns(p.Modules[at].Patch))
	if err != nil {
		return err
	}
	for _, i := range turns.Impact.Modules {
		if !slices.ContainsFunc(p.Modules, func(o api.Impact) bool { return o.Module == i.Module }) {
			p.Modules = append(p.Modules, i)
		}
	}
	p.Nodes = append(p.Nodes, turns.Impact.Nodes...)
	p.Unchecked = append(p.Unchecked, turns.Impact.Unchecked...)
	return nil
}

// assumeVersion tells a dry run that v would become its module's desired version.
func assumeVersion(ctx context.Context, v api.ModuleVersion) {
	if v.Document != nil {
		core.Assume(ctx, planner.WhatIf{AddModules: []module.Module{*v.Document}})
	}
}

// assumeUndo tells a dry run what undoing a rollout would do.
func assumeUndo(ctx context.Context, t *store.Tx, r api.Rollout) error {
	if !api.IsDryRun(ctx) || r.Kind == api.RolloutOwn {
		return nil
	}
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	for _, c := range slices.Concat(inputChanges(target, r, t.Caller), imageChanges(r)) {
		t.ShowReverted(c)
	}
	if r.Kind == api.RolloutInputs {
		core.Assume(ctx, planner.WhatIf{Undo: r.ID})
		return nil
	}
	if r.Kind == api.RolloutModule {
		v, err := findRestoredVersion(t, r)
		assumeVersion(ctx, v)
		return err
	}
	// Undoing a reboot rollout reboots the nodes whose image it changed. That does not wait for maintenance
	// windows, so preview it with the zero WindowStatus, which means that no windows are configured.
	rollback := planner.WhatIf{Event: planner.WhatIfReboot, Window: new(api.WindowStatus), Unstoppable: r.Unstoppable}
	for _, n := range r.Nodes {
		if n.ChangedImage() {
			rollback.Nodes = append(rollback.Nodes, n.ID)
			rollback.Image = n.Previous.Digest
		}
	}
	core.Assume(ctx, rollback)
	return nil
}
