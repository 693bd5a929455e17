package planning

import (
	"cmp"
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// ReleaseData records an operator's decision to give up the data of a module's placements, so that
// the planner stops protecting it. r may select one placement, node or disk. Nothing is erased.
func (op Operations) ReleaseData(ctx context.Context, module string, r api.ReleaseDataRequest) (api.ReleasedData, error) {
	result := api.ReleasedData{Released: []api.PlacementData{}}
	mixesPlacement := r.Placement != "" && (r.Node != "" || r.Disk != "")
	mixesNodeAndDisk := r.Node != "" && r.Disk != ""
	if mixesPlacement || mixesNodeAndDisk {
		return result, api.Invalid("placement_id", "only one of placement_id, node_id and disk_id can be set")
	}
	in, _, err := op.ReadInput(ctx, true)
	if err != nil {
		return result, err
	}
	all := planner.Releasable(in, module, r)
	if len(all) == 0 && r.Placement != "" {
		return result, api.Problemf(api.CodeConflict, "cannot release the data of placement %.64q: it is no placement of module %.64q "+
			"that has left data behind or waits for an operator; an evacuate command cannot be skipped; see muster module explain",
			r.Placement, module)
	}
	// In a dry run, tell the impact preview which change to simulate.
	if r.Placement == "" {
		core.Assume(ctx, planner.WhatIf{AbandonData: []string{module}})
	} else if !all[0].Ended {
		core.Assume(ctx, planner.WhatIf{Release: r.Placement})
	}
	for _, a := range all {
		result.Released = append(result.Released, a.PlacementData)
	}
	return result, op.Write(ctx, "giving up data", op.Now(), op.by, func(t *store.Tx) error { return abandonData(t, all) })
}

// actionAbandonData is the audit action for an operator's decision to give up data.
const actionAbandonData = "abandon_data"

// abandonData records an operator's decisions to give up data in a new target blueprint, and audits
// each of them. It works whether or not planning is enabled.
func abandonData(t *store.Tx, all []blueprint.Abandonment) error {
	if len(all) == 0 {
		return nil
	}
	prev, err := store.FindTarget(t)
	if err != nil {
		return err
	}
	// Do not use FindTargetBlueprint, which caches its result. This transaction may itself have written
	// the target blueprint, and an uncommitted blueprint must not get into the cache.
	var parent *api.Blueprint
	if prev.ID != "" { // a database from before the first module has no target
		stored, err := t.Store.FindBlueprint(t, prev.ID)
		if err != nil {
			return err
		}
		parent = &stored.Blueprint
	}
	id, err := t.Store.NewUUID(t.Now.UnixMilli())
	if err != nil {
		return err
	}
	b, report := blueprint.Abandon(cmp.Or(parent, new(api.Blueprint)), id, t.Now, all)
	if len(report.Done) < len(all) {
		return api.Problemf(api.CodeConflict, "nothing was changed: the placements changed while their data was being given up; try again")
	}
	encoded, err := encodeBlueprint(t, parent, &b, report)
	if err != nil {
		return err
	}
	for _, a := range all {
		encoded.Abandons = append(encoded.Abandons, a.Module)
		detail := db.Detail{"module": a.Module, "name": a.Name, "node_id": a.Node, "ended": a.Ended, "blueprint_id": id}
		if a.Path {
			detail["path_only"] = true
		}
		if a.Version != 0 {
			detail["for_version"] = a.Version
		}
		if _, err := t.Audit(actionAbandonData, "placement/"+a.Placement, detail); err != nil {
			return err
		}
	}
	_, _, err = putTarget(t, prev, parent, encoded)
	return err
}

var keptHardwareQuery = db.Define("impact/kept", `
SELECT node_id, TRUE FROM nodes WHERE state <> 'decommissioned' AND policy <> 'expunged'
UNION ALL
SELECT disk_id, TRUE FROM disks WHERE state <> 'decommissioned' AND policy <> 'expunged'`)

// findLostHardware returns a function that reports whether a node or disk is expunged or gone.
func findLostHardware(t *store.Tx) (isLost func(id string) bool, err error) {
	kept, err := db.Map[string, bool](t, keptHardwareQuery)
	return func(id string) bool { return !kept[id] }, err
}

// GuardAcceptance calls accept for each of the held nodes in r, as a reviewed change. r must confirm the data that those
// nodes report and their declarations lack, except for that of the kept guests. The target blueprint then lists the
// data as left behind.
func GuardAcceptance(t *store.Tx, r api.AcceptRollbackRequest, kept []planner.GuestClaim, accept func(nodeID string) error) error {
	var left []api.PlacementData
	review, err := ReviewChange(t, func() error {
		for _, id := range r.Nodes {
			data, err := t.Store.FindHeldData(t, id)
			if err != nil {
				return err
			}
			left = append(left, slices.DeleteFunc(data, func(d api.PlacementData) bool {
				return slices.ContainsFunc(kept, func(c planner.GuestClaim) bool { return c.Node == id && c.Guest == d.Name })
			})...)
			if err := accept(id); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	review.Impacts = planner.WithAbandoned(review.Impacts, left)
	for _, d := range left {
		if d.Placement, err = t.Store.NewUUID(t.Now.UnixMilli()); err != nil {
			return err
		}
		review.Abandoned = append(review.Abandoned, blueprint.Abandonment{PlacementData: d, Record: true})
	}
	return Accept(t, review, r.Confirm)
}

// checkLoss refuses to treat the given nodes or disks as lost if one of them still works and has the
// last copy of a module's data, unless abandonedModules lists that module.
//
// earlierInput is the planner's input as read before the transaction, and supplies the agents' reports.
// The target blueprint and the expunged hardware are read again within the transaction. Otherwise two
// concurrent requests could each expunge one of the last two copies.
func checkLoss(t *store.Tx, earlierInput planner.Input, nodeIDs, diskIDs, abandonedModules []string) (err error) {
	if _, earlierInput.Parent, err = t.Store.FindTargetBlueprint(t); err != nil {
		return err
	}
	isLost, err := findLostHardware(t)
	if err != nil {
		return err
	}
	planner.AssumeExpunged(&earlierInput, isLost)
	impacts := slices.DeleteFunc(planner.LossImpacts(earlierInput, nodeIDs, diskIDs), func(i api.Impact) bool { return !i.AbandonsData })
	if !slices.ContainsFunc(impacts, func(i api.Impact) bool { return !slices.Contains(abandonedModules, i.Module) }) {
		return nil
	}
	return api.Unconfirmed("abandon_data", impacts)
}

// checkKeepsData refuses the blueprint b if it gives up a module's data without an operator's consent,
// or if it relies on a copy of the data on a node or disk that was expunged while b was being planned.
func checkKeepsData(t *store.Tx, parent *api.Blueprint, b encodedBlueprint) error {
	if copies := blueprint.CopiesCountedOn(parent, b.Blueprint); len(copies) > 0 {
		isLost, err := findLostHardware(t)
		if err != nil {
			return err
		}
		if i := slices.IndexFunc(copies, isLost); i >= 0 {
			return api.Problemf(api.CodeConflict, "blueprint %s is stale: it counts on data on %s, which has been expunged; plan again",
				b.ID, copies[i])
		}
	}
	unnamed := slices.DeleteFunc(blueprint.DataGivenUp(parent, b.Blueprint), func(d api.PlacementData) bool {
		return slices.Contains(b.Abandons, d.Module)
	})
	if len(unnamed) == 0 {
		return nil
	}
	return api.Problemf(api.CodeInternal, "blueprint %s was discarded: it gives up the data of %s, which has no known copy and was not abandoned",
		b.ID, api.ListData(unnamed))
}

// CheckNoData returns a conflict if, according to the target blueprint, a node has module data that
// must not be lost. If a disk is given, only data on that disk counts. The argument operation is a verb
// phrase that follows "cannot" in the error.
func CheckNoData(t *store.Tx, operation, nodeID, disk string) error {
	_, b, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	held, err := t.Store.FindHeldData(t, nodeID)
	if err != nil {
		return err
	}
	protected := append(blueprint.ProtectedData(b, nodeID, disk), blueprint.DataOn(held, disk)...)
	if len(protected) == 0 {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot %s: it has the data of %s; remove it first with muster machine remove "+
		"(with --abandon-data %s if the data cannot move), or expunge it if it is dead",
		operation, api.ListData(protected), protected[0].Module)
}
