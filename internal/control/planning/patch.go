package planning

import (
	"context"
	"encoding/json"
	"maps"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	fixedVersionsQuery = db.Define("rollouts/versions", `SELECT versions FROM rollouts WHERE rollout_id = $1`)
	fixVersionsQuery   = db.Define("rollouts/fix-versions", `UPDATE rollouts SET versions = $2 WHERE rollout_id = $1`)
)

// actionPatched is the audit action for the updates that a node has installed.
const actionPatched = "patched"

// maxFixedVersions limits the number of packages for which a rollout records one version that all its nodes
// must install. For packages beyond the limit, each node installs the version that it has downloaded.
const maxFixedVersions = 4 * api.MaxPatchUpdates

// StartPatch starts a patch rollout. It returns a conflict if one of the nodes is still part of another
// rollout.
func (s *Service) StartPatch(ctx context.Context, now time.Time, by api.Caller, req api.PatchRequest) (api.Rollout, error) {
	if err := req.Validate(); err != nil {
		return api.Rollout{}, err
	}
	reboot := api.RebootRequest{
		NodeIDs: req.NodeIDs, Order: req.Order, Image: req.Image, DeadlineSeconds: req.DeadlineSeconds, GiveUp: req.GiveUp, Remove: req.Remove,
	}
	return s.startNodeRollout(ctx, now, by, reboot, &req.Patch)
}

// FindVersions returns the package versions that the rollout of o has chosen for the node that has o.
func FindVersions(from db.Querier, o api.Order) (map[string]string, error) {
	fixed, err := findFixedVersions(from, o.Rollout)
	return fixed[o.Sources], err
}

// LinkPatch implements api.LinkService. It ignores versions that do not belong to the node's unfinished order.
func (op Operations) LinkPatch(ctx context.Context, v api.PatchVersions) error {
	if err := v.Validate(); err != nil {
		return err
	}
	return op.Write(ctx, "saving the versions of a patch", op.Now(), op.by, func(t *store.Tx) error {
		o, err := store.FindOrder(t, op.by.NodeID)
		if err != nil {
			return err
		}
		isCurrent := o != nil && o.ID == v.Order && o.Result == nil
		if !isCurrent || !o.Patches {
			return nil
		}
		return fixVersions(t, o.Rollout, v)
	})
}

// findFixedVersions returns the package versions that a patch rollout installs on all its nodes. The outer
// key identifies a node's package sources (api.OrderResult.Sources), and the inner key is the package.
func findFixedVersions(from db.Querier, rolloutID string) (fixed map[string]map[string]string, err error) {
	document := "{}"
	if _, err := from.Get(fixedVersionsQuery, []any{rolloutID}, &document); err != nil {
		return nil, err
	}
	err = json.Unmarshal([]byte(document), &fixed)
	return fixed, err
}

// fixVersions adds the package versions in one node's result to the rollout, so that nodes with the same
// package sources install the same versions. The first version that is reported for a package stays.
func fixVersions(t *store.Tx, rolloutID string, r api.PatchVersions) error {
	fixed, err := findFixedVersions(t, rolloutID)
	if err != nil {
		return err
	}
	if len(r.Versions) == 0 {
		return nil
	}
	merged := maps.Clone(r.Versions)
	maps.Copy(merged, fixed[r.Sources]) // versions that are already recorded override the reported ones
	total := 0
	for _, versions := range fixed {
		total += len(versions)
	}
	addsNothing := len(merged) == len(fixed[r.Sources])
	exceedsLimits := len(merged) > api.MaxPatchUpdates || total >= maxFixedVersions
	if addsNothing || exceedsLimits {
		return nil
	}
	fixed[r.Sources] = merged
	document, err := json.Marshal(fixed)
	if err != nil {
		return err
	}
	_, err = t.Exec(fixVersionsQuery, rolloutID, string(document))
	return err
}
