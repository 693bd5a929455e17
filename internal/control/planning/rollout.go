package planning

import (
	"context"
	"encoding/json"
	"reflect"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

var (
	listRolloutsQuery = db.Define("rollouts/list", `SELECT document FROM rollouts ORDER BY seq DESC LIMIT $1`)
	rolloutList       = db.DefineList(&db.List{Name: "rollouts/page", Key: []db.Key{db.IntKey("seq")}, Descending: true,
		// node_id is only the rollout's first node. Package confinement checks the rollout's other nodes.
		Within: "node_id IN " + db.LimitedNodes,
		Select: `SELECT summary FROM rollouts`})
	// $3 is true to select only active rollouts, and false to select all.
	rolloutsByModuleQuery = db.Define("rollouts/of-module", `
SELECT document FROM rollouts
WHERE module = $2 AND (active OR active = $3)
ORDER BY seq DESC LIMIT $1`)
	rolloutByIDQuery = db.Define("rollouts/by-id", `SELECT document FROM rollouts WHERE rollout_id = $1`)
	addRolloutQuery  = db.Define("rollouts/add", `
INSERT INTO rollouts (rollout_id, active, document, summary, module, seq, node_id) VALUES ($1, $2, $3, $4, $5, $6, $7)
ON CONFLICT (rollout_id) DO UPDATE SET active = $2, document = $3, summary = $4, seq = $6`)
	updateRolloutQuery    = db.Define("rollouts/update", `UPDATE rollouts SET active = $2, document = $3, summary = $4 WHERE rollout_id = $1`)
	rolloutSummariesQuery = db.Define("rollouts/summaries", `SELECT summary FROM rollouts WHERE module = $1 ORDER BY seq DESC`)
	dropRolloutQuery      = db.Define("rollouts/drop", `DELETE FROM rollouts WHERE rollout_id = $1`)
)

// Audit actions for rollouts, besides those of actionRollout.
const (
	actionRolloutStarted = "rollout_started"
	actionRolloutForced  = "rollout_forced"
)

// actionRollout returns the audit action for a rollout that enters a state.
func actionRollout(s api.RolloutState) string { return "rollout_" + string(s) }

// RolloutActions lists every audit action for rollouts.
var RolloutActions = []string{
	actionRolloutStarted, actionRolloutForced,
	actionRollout(api.RolloutProgressing), actionRollout(api.RolloutStalled),
	actionRollout(api.RolloutPaused), actionRollout(api.RolloutHalted),
	actionRollout(api.RolloutCompleted), actionRollout(api.RolloutRolledBack),
	actionRollout(api.RolloutSuperseded),
}

func indexOfRollout(all []api.Rollout, id string) int {
	return slices.IndexFunc(all, func(r api.Rollout) bool { return r.ID == id })
}

// syncRollouts updates the rollout history to match a new target blueprint, and audits
// the changes. The argument prev is the previous target, or nil if there was none. Unchanged rollouts
// cost no queries.
func syncRollouts(t *store.Tx, prev, next *api.Blueprint) error {
	var before []api.Rollout
	if prev != nil {
		before = prev.Rollouts
	}
	// An active rollout that is missing from the new blueprint has been superseded. It keeps its Reason,
	// which records why it did not finish.
	for _, old := range before {
		if old.State.Ended() || indexOfRollout(next.Rollouts, old.ID) >= 0 {
			continue
		}
		r := old
		r.State, _ = lifecycle.ApplyRollout(old.State, lifecycle.SupersedeRollout) // allowed in every state that has not ended
		r.ProgressAt = t.Now
		if err := updateRollout(t, old, r, next); err != nil {
			return err
		}
	}
	for _, r := range next.Rollouts {
		var err error
		if i := indexOfRollout(before, r.ID); i < 0 {
			err = addRollout(t, r, next)
		} else if !reflect.DeepEqual(before[i], r) {
			err = updateRollout(t, before[i], r, next)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// encodeRollout returns two JSON encodings of r: the complete document, and a summary without the lists
// of nodes, which grow with the fleet.
func encodeRollout(r api.Rollout) (document, summary string, err error) {
	full, err := json.Marshal(r)
	if err != nil {
		return "", "", err
	}
	r.Nodes, r.Deferred = nil, nil
	short, err := json.Marshal(r)
	return string(full), string(short), err
}

// addRollout stores and audits a rollout that is new in blueprint b. The rollout may already have ended.
func addRollout(t *store.Tx, r api.Rollout, b *api.Blueprint) error {
	if isLeftOutOfHistory(r) {
		return nil
	}
	document, summary, err := encodeRollout(r)
	if err != nil {
		return err
	}
	// Attribute the audit entry to whoever caused the rollout, who may not be the transaction's caller.
	cause, err := findStartCause(t, r, b)
	if err != nil {
		return err
	}
	restoreCause := t.ActFor(cause)
	seq, err := auditRollout(t, actionRolloutStarted, r, "")
	restoreCause()
	if err != nil {
		return err
	}
	firstNode := r.Own.NodeID
	if len(r.Nodes) > 0 {
		firstNode = r.Nodes[0].ID
	}
	if _, err := t.Exec(addRolloutQuery, r.ID, !r.State.Ended(), document, summary, r.Module, seq, firstNode); err != nil {
		return err
	}
	if err := pruneRollouts(t, r, b); err != nil {
		return err
	}
	// Treat r as a change from an empty rollout in progress, so that any steps it already has are carried
	// out, and any other state is audited.
	return applyRolloutChange(t, api.Rollout{State: api.RolloutProgressing}, r, b)
}

// isLeftOutOfHistory reports whether r is an automatic rollout that has ended, and that no
// operator has undone.
func isLeftOutOfHistory(r api.Rollout) bool {
	isRoutine := r.Automatic && r.RollbackOf == ""
	return isRoutine && (r.State == api.RolloutCompleted || r.State == api.RolloutSuperseded)
}

// pruneRollouts deletes all but the newest store.MaxRolloutHistory rollouts that have the kind and the module
// of the new rollout r. Rollouts that are still in the blueprint b stay, because they are active or can still
// be undone.
func pruneRollouts(t *store.Tx, r api.Rollout, b *api.Blueprint) error {
	if r.Kind == api.RolloutOwn && b.Rollouts[len(b.Rollouts)-1].ID != r.ID {
		return nil // a plan can start one for every node, so only its last prunes
	}
	all, err := findRollouts(t, rolloutSummariesQuery, r.Module)
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(other api.Rollout) bool { return other.Kind != r.Kind })
	for _, old := range all[min(len(all), store.MaxRolloutHistory):] {
		if indexOfRollout(b.Rollouts, old.ID) >= 0 {
			continue
		}
		if _, err := t.Exec(dropRolloutQuery, old.ID); err != nil {
			return err
		}
	}
	return nil
}

// updateRollout stores the changed rollout r, and carries out the change with applyRolloutChange. The
// argument old is the same rollout in the previous target blueprint, and b is the new target blueprint.
func updateRollout(t *store.Tx, old, r api.Rollout, b *api.Blueprint) error {
	if isLeftOutOfHistory(r) {
		_, err := t.Exec(dropRolloutQuery, r.ID)
		return err
	}
	document, summary, err := encodeRollout(r)
	if err != nil {
		return err
	}
	if _, err := t.Exec(updateRolloutQuery, r.ID, !r.State.Ended(), document, summary); err != nil {
		return err
	}
	return applyRolloutChange(t, old, r, b)
}

// applyRolloutChange acts on the differences between a rollout's previous value, old, and its value r in the
// new target blueprint b. It updates the nodes' images and commands. It audits a change of state, and an
// operator's decision to force the rollout or to ignore maintenance windows.
func applyRolloutChange(t *store.Tx, old, r api.Rollout, b *api.Blueprint) error {
	if err := applyServiceSteps(t, old, r); err != nil {
		return err
	}
	if err := applyRebootSteps(t, old, r); err != nil {
		return err
	}
	if err := makeUpForMissedPatch(t, old, r); err != nil {
		return err
	}
	if r.IgnoresWindows && !old.IgnoresWindows {
		if _, err := auditRollout(t, ActionOverride, r, b.Reason); err != nil {
			return err
		}
	}
	if r.Forced && !old.Forced {
		if _, err := auditRollout(t, actionRolloutForced, r, b.Reason); err != nil {
			return err
		}
	}
	if r.State == old.State {
		return nil
	}
	if _, err := auditRollout(t, actionRollout(r.State), r, r.Reason); err != nil {
		return err
	}
	if r.State == api.RolloutCompleted && r.Kind == api.RolloutOwn {
		return t.VerifyOwnDeclaration(r)
	}
	return nil
}

// auditRollout writes an audit entry about r, and returns the entry's sequence number. reason may be empty.
func auditRollout(t *store.Tx, action string, r api.Rollout, reason string) (seq int64, err error) {
	d := db.Detail{"kind": r.Kind}
	if r.Kind == api.RolloutModule {
		d["module"], d["from"], d["to"] = r.Module, r.From.Version, r.To.Version
	}
	if len(r.Inputs) > 0 {
		d["module"], d["inputs"] = r.Module, r.Inputs
	}
	if r.Kind == api.RolloutReboot {
		d["nodes"], d["image"] = r.Total, r.Image.Name
		if r.Patch != nil {
			d["patch"] = r.Patch.Describe()
		}
		// Only a single node is named. A list could be long, and each node gets audit entries of its own.
		if len(r.Nodes) == 1 {
			d["node"] = r.Nodes[0].Title
		}
	}
	if r.Kind == api.RolloutOwn {
		d["node"] = r.Own.Node
	}
	if reason != "" {
		d["reason"] = reason
	}
	return t.Audit(action, "rollout/"+r.ID, d)
}

func findRollouts(from db.Querier, q *db.Query, args ...any) ([]api.Rollout, error) {
	return db.OrEmpty(db.Collect(from, q, args, db.Document[api.Rollout]))
}

// minRolloutPrefix is the length of the shortest ID prefix that selects a rollout.
const minRolloutPrefix = 8

// findRollout returns the one rollout that ref names; see matchRollouts.
func findRollout(from db.Querier, ref string) (api.Rollout, error) {
	all, err := matchRollouts(from, ref)
	switch {
	case err != nil:
		return api.Rollout{}, err
	case len(all) > 1:
		return api.Rollout{}, api.Invalid("ref", "the IDs of %d rollouts start with %s; use more of the ID", len(all), ref)
	case len(all) == 0:
		return api.Rollout{}, api.Problemf(api.CodeNotFound, "no rollout has the ID or module %.64q; list them with muster rollout ls --all", ref)
	}
	return all[0], nil
}

// resolveModule returns the ID of the rollout of inputs that ref stands for in blueprint b, if ref is the name of a
// module and stands for one; see planner.ChooseRollout. Otherwise it returns ref.
func resolveModule(b *api.Blueprint, ref string) string {
	if r := planner.ChooseRollout(b, ref); r != nil && r.Kind == api.RolloutInputs {
		return r.ID
	}
	return ref
}

// matchRollouts returns the rollout with the ID ref, or else the latest rollout of a version of the module named ref, or
// else the recent rollouts whose ID starts with ref or whose short ID is ref.
func matchRollouts(from db.Querier, ref string) ([]api.Rollout, error) {
	all, err := findRollouts(from, rolloutByIDQuery, ref)
	if err != nil {
		return nil, err
	}
	if len(all) > 0 || ref == "" {
		return all, nil
	}
	if all, err = findRollouts(from, rolloutSummariesQuery, ref); err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(all, func(r api.Rollout) bool { return r.Kind == api.RolloutModule }); i >= 0 {
		return findRollouts(from, rolloutByIDQuery, all[i].ID)
	}
	if len(ref) < minRolloutPrefix {
		return nil, nil
	}
	if all, err = findRollouts(from, listRolloutsQuery, api.MaxPageSize); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(all, func(r api.Rollout) bool { return !api.MatchesID(r.ID, ref) }), nil
}

func (op Operations) Rollouts(ctx context.Context, f api.RolloutFilter) (page api.Page[api.Rollout], err error) {
	if f.Inputs == "" {
		return op.Service.Rollouts(ctx, f)
	}
	in, _, err := op.ReadInput(ctx, false)
	if err != nil {
		return page, err
	}
	page.Items = append([]api.Rollout{}, planner.RolloutsOfInputs(in, f)...)
	// The rollouts would be hidden from such a caller, who would conclude that the inputs are in effect.
	isPending := func(r api.Rollout) bool { return r.State != api.RolloutCompleted || r.WithholdsInputs() }
	if op.by.Selector != "" && slices.ContainsFunc(page.Items, isPending) {
		return api.Page[api.Rollout]{}, api.Problemf(api.CodeForbidden, "the change is stored but not in effect yet, and an operator "+
			"with a selector cannot follow the rollouts of modules; check the result with muster module placements")
	}
	return page, nil
}

// Rollouts returns one page of rollouts.
func (s *Service) Rollouts(ctx context.Context, f api.RolloutFilter) (api.Page[api.Rollout], error) {
	q := rolloutList.Page(f.Paging)
	q.EqualReference("module", f.Module, store.ModuleReference)
	q.WhereIf(f.Active, "active")
	return db.QueryPage(ctx, s.DB, "listing rollouts", q, db.Document[api.Rollout])
}

// describeStarted returns the progress of the stored rollout that ref names, by its ID or its module.
func (s *Service) describeStarted(ctx context.Context, ref string) (d api.RolloutDetail, err error) {
	r, loadErr := s.LoadRollout(ctx, ref)
	isMissing := api.IsCode(loadErr, api.CodeNotFound)
	if loadErr != nil && !isMissing {
		return d, loadErr
	}
	// Read the planner's input after the rollout, so that the input is at least as new as the rollout.
	in, _, err := s.ReadInput(ctx, false)
	if err != nil {
		return d, err
	}
	// A module that was removed and added again can get its placements back without a rollout. A stored
	// rollout is then from before the removal, so the module's current state is described instead.
	if isMissing || r.Kind == api.RolloutModule && r.Module == ref {
		if d, found := planner.DescribeUnrecorded(in, ref); found {
			return d, nil
		}
	}
	if isMissing {
		// The planner may have yet to start the rollout of a node's own resources.
		i := slices.IndexFunc(in.Nodes, func(n planner.Node) bool { return n.OwnChange != nil && n.OwnChange.Rollout.ID == ref })
		if i < 0 {
			// It may also have started and completed that rollout between the two reads.
			if _, err := s.LoadRollout(ctx, ref); err != nil {
				return d, err
			}
			return s.describeStarted(ctx, ref)
		}
		r = in.Nodes[i].OwnChange.Rollout
	}
	d = planner.DescribeRollout(in, r)
	if r.Kind == api.RolloutReboot && r.State.Ended() {
		// This uses r, because only the history has the failures that came after the end.
		d.Nodes, err = db.Load(ctx, s.Read, "reading a rollout's orders", func(from *db.ReadTx) ([]api.RolloutNode, error) {
			return findFinalSteps(from, r)
		})
		if err != nil {
			return d, err
		}
	}
	if r.Patch != nil {
		d.Versions, err = db.Load(ctx, s.Read, "reading a rollout's versions", func(from *db.ReadTx) (map[string]map[string]string, error) {
			return findFixedVersions(from, r.ID)
		})
	}
	return d, err
}

// LoadRollout returns a rollout by ID, or by the name of its module; see planner.ChooseRollout.
func (s *Service) LoadRollout(ctx context.Context, ref string) (api.Rollout, error) {
	return db.Load(ctx, s.Snapshot, "reading a rollout", func(r *db.ReadTx) (api.Rollout, error) {
		_, target, err := s.FindTargetBlueprint(r)
		if err != nil {
			return api.Rollout{}, err
		}
		return findRollout(r, resolveModule(target, ref))
	})
}
