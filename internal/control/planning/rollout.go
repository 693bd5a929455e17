package planning

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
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
		Within: "node_id IN " + db.LimitedNodes, // the gate checks their other nodes
		Select: `SELECT summary FROM rollouts`})
	rolloutsByModuleQuery = db.Define("rollouts/of-module", `SELECT document FROM rollouts WHERE module = $2 AND (active OR active = $3) ORDER BY seq DESC LIMIT $1`)
	rolloutByIDQuery      = db.Define("rollouts/by-id", `SELECT document FROM rollouts WHERE rollout_id = $1`)
	addRolloutQuery       = db.Define("rollouts/add", `
INSERT INTO rollouts (rollout_id, active, document, summary, module, seq, node_id) VALUES ($1, $2, $3, $4, $5, $6, $7)
ON CONFLICT (rollout_id) DO UPDATE SET active = $2, document = $3, summary = $4, seq = $6`)
	updateRolloutQuery = db.Define("rollouts/update", `UPDATE rollouts SET active = $2, document = $3, summary = $4 WHERE rollout_id = $1`)
	oldRolloutsQuery   = db.Define("rollouts/old", `
SELECT rollout_id FROM rollouts
WHERE module = $1 AND seq <= (SELECT seq FROM rollouts WHERE module = $1 ORDER BY seq DESC LIMIT 1 OFFSET $2)`)
	dropRolloutQuery = db.Define("rollouts/drop", `DELETE FROM rollouts WHERE rollout_id = $1`)
)

// MaxRolloutHistory is the number of rollouts that are kept for each module, and for
// reboots, besides those in the target blueprint.
const MaxRolloutHistory = 20

// Audit actions for rollouts, besides those of actionRollout.
const (
	actionRolloutStarted = "rollout_started"
	actionRolloutForced  = "rollout_forced"
)

// actionRollout returns the audit action for a rollout that enters a state.
func actionRollout(s api.RolloutState) string { return "rollout_" + string(s) }

// RolloutActions lists every audit action for rollouts.
var RolloutActions = []string{actionRolloutStarted, actionRolloutForced,
	actionRollout(api.RolloutProgressing), actionRollout(api.RolloutStalled), actionRollout(api.RolloutPaused), actionRollout(api.RolloutHalted),
	actionRollout(api.RolloutCompleted), actionRollout(api.RolloutRolledBack), actionRollout(api.RolloutSuperseded)}

func indexOfRollout(all []api.Rollout, id string) int {
	return slices.IndexFunc(all, func(r api.Rollout) bool { return r.ID == id })
}

// syncRollouts updates the rollout history to match a new target blueprint, and audits
// the changes. prev is nil for the first blueprint. Unchanged rollouts cost no queries.
func syncRollouts(t *store.Tx, prev, next *api.Blueprint) error {
	var before []api.Rollout
	if prev != nil {
		before = prev.Rollouts
	}
	for _, old := range before {
		if old.State.Ended() || indexOfRollout(next.Rollouts, old.ID) >= 0 {
			continue
		}
		r := old
		r.State, _ = lifecycle.ApplyRollout(old.State, lifecycle.SupersedeRollout) // allowed in every state that has not ended
		r.ProgressAt = t.Now                                                       // the reason stays, as the record of why it was not finished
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

// encodeRollout returns r as JSON, with and without the lists that grow with the fleet.
func encodeRollout(r api.Rollout) (document, summary string, err error) {
	full, err := json.Marshal(r)
	if err != nil {
		return "", "", err
	}
	r.Nodes, r.Deferred = nil, nil
	short, err := json.Marshal(r)
	return string(full), string(short), err
}

// addRollout records a rollout that is new in blueprint b. It may already have ended.
func addRollout(t *store.Tx, r api.Rollout, b *api.Blueprint) error {
	document, summary, err := encodeRollout(r)
	if err != nil {
		return err
	}
	cause, err := findStartCause(t, r)
	if err != nil {
		return err
	}
	restore := t.ActFor(cause)
	seq, err := auditRollout(t, actionRolloutStarted, r, "")
	restore()
	if err != nil {
		return err
	}
	firstNode := ""
	if len(r.Nodes) > 0 {
		firstNode = r.Nodes[0].ID
	}
	if _, err := t.Exec(addRolloutQuery, r.ID, !r.State.Ended(), document, summary, r.Module, seq, firstNode); err != nil {
		return err
	}
	if err := pruneRollouts(t, r.Module, b); err != nil {
		return err
	}
	return applyRolloutChange(t, api.Rollout{State: api.RolloutProgressing}, r, b)
}

// pruneRollouts deletes the old rollouts of a module, or of reboots. Those in b stay, because they are active
// or can still be undone.
func pruneRollouts(t *store.Tx, module string, b *api.Blueprint) error {
	old, err := db.Select[string](t, oldRolloutsQuery, module, int64(MaxRolloutHistory))
	for _, id := range old {
		if err == nil && indexOfRollout(b.Rollouts, id) < 0 {
			_, err = t.Exec(dropRolloutQuery, id)
		}
	}
	return err
}

func updateRollout(t *store.Tx, old, r api.Rollout, b *api.Blueprint) error {
	document, summary, err := encodeRollout(r)
	if err != nil {
		return err
	}
	if _, err := t.Exec(updateRolloutQuery, r.ID, !r.State.Ended(), document, summary); err != nil {
		return err
	}
	return applyRolloutChange(t, old, r, b)
}

// applyRolloutChange audits a change of state or an override, and carries out a
// rollback.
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
	if r.State == api.RolloutRolledBack && r.Kind == api.RolloutModule {
		return restoreDesiredVersion(t, r)
	}
	return nil
}

func auditRollout(t *store.Tx, action string, r api.Rollout, reason string) (seq int64, err error) {
	d := db.Detail{"kind": r.Kind}
	if r.Kind == api.RolloutModule {
		d["module"], d["from"], d["to"] = r.Module, r.From.Version, r.To.Version
	}
	if r.Kind == api.RolloutReboot {
		if d["nodes"], d["image"] = r.Total, r.Image.Name; r.Patch != nil {
			d["patch"] = r.Patch.Describe()
		}
		if len(r.Nodes) == 1 { // each node has entries of its own, so a long list is left out
			d["node"] = r.Nodes[0].Title
		}
	}
	if reason != "" {
		d["reason"] = reason
	}
	return t.Audit(action, "rollout/"+r.ID, d)
}

// desiredVersion returns the desired version of a module, or 0 if it has none.
func desiredVersion(from db.Querier, name string) (int64, error) {
	all, err := store.FindModules(from, modulesByNameQuery, name)
	if i := slices.IndexFunc(all, func(v api.ModuleVersion) bool { return v.Desired }); i >= 0 {
		return all[i].Version, err
	}
	return 0, err
}

// restoreDesiredVersion makes the version from before r the desired one, unless an
// operator has chosen another since.
func restoreDesiredVersion(t *store.Tx, r api.Rollout) error {
	desired, err := desiredVersion(t, r.Module)
	if err != nil || desired != r.To.Version || r.From.Version == 0 {
		return err
	}
	v := api.ModuleVersion{Name: r.Module, Version: r.From.Version}
	if err := loadModuleDocument(t, &v); err != nil {
		return err
	}
	if v.Document == nil {
		err = api.Problemf(api.CodeNotFound, "it is not stored")
	} else {
		err = restoreDesiredModule(t, &v)
	}
	if cause := new(api.Problem); errors.As(err, &cause) {
		p := api.Problemf(api.CodeConflict, "cannot return module %s to version %d: %v", r.Module, r.From.Version, cause)
		p.State = refusedRollbackPrefix + r.ID
		return p
	}
	return err
}

// refusedRollbackPrefix precedes the rollout's ID in the state of a conflict that
// restoreDesiredVersion returns.
const refusedRollbackPrefix = "rollout/"

// haltRefusedRollback reports whether err refuses a rollback in b, for example because
// the old version's secret was deleted. It then halts that rollout instead. Otherwise
// every later plan would be rejected for the same reason.
func haltRefusedRollback(b *api.Blueprint, err error) bool {
	var p *api.Problem
	if !errors.As(err, &p) {
		return false
	}
	for i, r := range b.Rollouts {
		if p.State == refusedRollbackPrefix+r.ID && r.State == api.RolloutRolledBack {
			r.State, r.Reason = api.RolloutHalted, fmt.Sprintf("%s; %s", r.Reason, p.Detail)
			b.Rollouts = slices.Clone(b.Rollouts)
			b.Rollouts[i] = r
			return true
		}
	}
	return false
}

func findRollouts(from db.Querier, q *db.Query, args ...any) ([]api.Rollout, error) {
	return db.OrEmpty(db.Collect(from, q, args, db.Document[api.Rollout]))
}

// minRolloutPrefix is the length of the shortest ID prefix that selects a rollout.
const minRolloutPrefix = 8

// findRollout returns the rollout with the ID ref, or else the latest rollout of the
// module named ref, or else the only rollout whose ID starts with ref, or whose short ID it is.
func findRollout(from db.Querier, ref string) (api.Rollout, error) {
	all, err := findRollouts(from, rolloutByIDQuery, ref)
	if err == nil && len(all) == 0 && ref != "" {
		all, err = findRollouts(from, rolloutsByModuleQuery, 1, ref, false)
	}
	if err == nil && len(all) == 0 && len(ref) >= minRolloutPrefix {
		all, err = findRollouts(from, listRolloutsQuery, api.MaxPageSize)
		all = slices.DeleteFunc(all, func(r api.Rollout) bool { return !api.MatchesID(r.ID, ref) })
	}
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

// Rollouts returns one page of rollouts.
func (s *Service) Rollouts(ctx context.Context, f api.RolloutFilter) (api.Page[api.Rollout], error) {
	q := rolloutList.Page(f.Paging)
	q.EqualReference("module", f.Module, store.ModuleReference)
	q.WhereIf(f.Active, "active")
	return db.QueryPage(ctx, s.DB, "listing rollouts", q, db.Document[api.Rollout])
}

func (s *Service) describeStarted(ctx context.Context, ref string) (d api.RolloutDetail, err error) {
	r, missing := s.LoadRollout(ctx, ref)
	if missing != nil && !api.IsCode(missing, api.CodeNotFound) {
		return d, missing
	}
	in, _, err := s.ReadInput(ctx, false) // read after r, so that it is at least as new
	if err != nil {
		return d, err
	}
	if missing != nil || r.Module == ref { // r may be from before the module was removed
		if d, found := planner.DescribeUnrecorded(in, ref); found {
			return d, nil
		}
	}
	if missing != nil {
		return d, missing
	}
	if d = planner.DescribeRollout(in, r); r.Patch != nil {
		d.Versions, err = db.Load(ctx, s.Read, "reading a rollout's versions", func(from *db.ReadTx) (map[string]map[string]string, error) {
			return findFixedVersions(from, r.ID)
		})
	}
	return d, err
}

// LoadRollout returns a rollout by ID, or a module's latest rollout by the module's name.
func (s *Service) LoadRollout(ctx context.Context, ref string) (api.Rollout, error) {
	return db.Load(ctx, s.Read, "reading a rollout", func(r *db.ReadTx) (api.Rollout, error) {
		return findRollout(r, ref)
	})
}
