package store

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

// ActionAbandonData is the audit action for an operator's decision to give up data.
const ActionAbandonData = "abandon_data"

// AbandonData records an operator's decisions in a new target blueprint, whether or not planning is enabled.
func (t *Tx) AbandonData(all []blueprint.Abandonment) error {
	if len(all) == 0 {
		return nil
	}
	prev, err := FindTarget(t)
	if err != nil {
		return err
	}
	parent, err := t.Store.FindBlueprint(t, prev.ID) // this transaction may have written it, so it must not be cached
	if err != nil {
		return err
	}
	id, err := t.Store.NewUUID(t.Now.UnixMilli())
	if err != nil {
		return err
	}
	b, report := blueprint.Abandon(&parent.Blueprint, id, t.Now, all)
	if len(report.Done) < len(all) {
		return api.Problemf(api.CodeConflict, "nothing was changed: the placements changed while their data was being given up; try again")
	}
	encoded, err := EncodeBlueprint(&b, report)
	if err != nil {
		return err
	}
	for _, a := range all {
		encoded.Abandons = append(encoded.Abandons, a.Module)
		detail := db.Detail{"module": a.Module, "name": a.Name, "node_id": a.Node, "ended": a.Ended, "blueprint_id": id}
		if a.Version != 0 {
			detail["for_version"] = a.Version
		}
		if _, err := t.Audit(ActionAbandonData, "placement/"+a.Placement, detail); err != nil {
			return err
		}
	}
	_, _, err = t.PutTarget(prev, &parent.Blueprint, encoded)
	return err
}

// checkKeepsData refuses a blueprint that gives up data which no operator has named.
func checkKeepsData(parent *api.Blueprint, b EncodedBlueprint) error {
	unnamed := slices.DeleteFunc(blueprint.DataGivenUp(parent, b.Blueprint), func(d api.PlacementData) bool {
		return slices.Contains(b.Abandons, d.Module)
	})
	if len(unnamed) == 0 {
		return nil
	}
	return api.Problemf(api.CodeInternal, "blueprint %s was discarded: it gives up the data of %s, which has no known copy and was not abandoned",
		b.ID, api.ListData(unnamed))
}

// CheckNoData returns a conflict if the target blueprint protects data on a node, or on one of its
// disks if disk is not "". operation completes the phrase "cannot".
func (t *Tx) CheckNoData(operation, nodeID, disk string) error {
	_, b, err := t.Store.FindTargetBlueprint(t)
	if held := blueprint.ProtectedData(b, nodeID, disk); err == nil && len(held) > 0 {
		return api.Problemf(api.CodeConflict, "cannot %s: it has the data of %s; remove it first with graceful-remove "+
			"(with --abandon-data %s if the data cannot move), or expunge it if it is dead",
			operation, api.ListData(held), held[0].Module)
	}
	return err
}
