package planning

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// Audit actions for the patch rollout of a maintenance window.
const (
	actionRecurringPatch        = "recurring_patch"
	actionRecurringPatchBlocked = "recurring_patch_blocked"
)

// recurringPatchInterval is how often each replica checks whether a maintenance window needs its patch.
const recurringPatchInterval = 10 * time.Second

var (
	getScheduleQuery = db.Define("budget/get-schedule", `
SELECT patch_due_from, patched_at, patch_given_up, patch_obstacle, patch_obstacle_at FROM budget WHERE id = 1`)
	setDueFromQuery  = db.Define("budget/set-due-from", `UPDATE budget SET patch_due_from = $1 WHERE id = 1`)
	setPatchedQuery  = db.Define("budget/set-patched", `UPDATE budget SET patched_at = $1, patch_given_up = $2, patch_obstacle = '' WHERE id = 1`)
	setObstacleQuery = db.Define("budget/set-obstacle", `UPDATE budget SET patch_obstacle = $1, patch_obstacle_at = $2 WHERE id = 1`)
)

// A patchSchedule is the state of recurring patching at one moment.
type patchSchedule struct {
	api.Budget
	window     api.WindowStatus
	dueFrom    time.Time // windows that opened before this need no patch
	patchedAt  time.Time // when a recurring patch was last started or given up, which happens once per window
	gaveUp     bool      // at patchedAt no patch was started, because the selector matched no node
	obstacle   string    // why a window could not start its patch
	obstacleAt time.Time // when obstacle was recorded
}

func (s *Service) findSchedule(from db.Querier, now time.Time) (patchSchedule, error) {
	budget, err := s.FindBudget(from)
	if err != nil {
		return patchSchedule{}, err
	}
	return findScheduleOf(from, budget, now)
}

// findScheduleOf returns the state of recurring patching at the given time. The disruption budget
// supplies the maintenance windows and the selector of the nodes to patch.
func findScheduleOf(from db.Querier, budget api.Budget, now time.Time) (p patchSchedule, err error) {
	p.Budget = budget
	var dueFrom, patchedAt, obstacleAt int64
	_, err = from.Get(getScheduleQuery, nil, &dueFrom, &patchedAt, &p.gaveUp, &p.obstacle, &obstacleAt)
	p.dueFrom = db.FromMicros(dueFrom)
	p.patchedAt = db.FromMicros(patchedAt)
	p.obstacleAt = db.FromMicros(obstacleAt)
	p.window = windowStatus(p.Windows, now)
	return p, err
}

// isDue reports whether recurring patching is enabled, and a maintenance window is open that has not yet
// started its patch.
func (p patchSchedule) isDue() bool {
	return p.PatchSelector != "" && !p.window.Closed && p.patchedAt.Before(p.window.OpenedAt)
}

// PatchInWindow starts the patch rollout of the open maintenance window, if the budget enables recurring
// patching. If the rollout cannot start, the reason is recorded and a later call tries again.
func (s *Service) PatchInWindow(ctx context.Context, now time.Time) error {
	p, err := db.Load(ctx, s.Read, "checking for a recurring patch", func(r *db.ReadTx) (patchSchedule, error) {
		return s.findSchedule(r, now)
	})
	if err != nil {
		return err
	}
	if !p.isDue() {
		return nil
	}
	return s.ChangeRollouts(ctx, now, api.SystemCaller, nil, s.startDuePatch)
}

// startDuePatch adds the patch rollout of the open maintenance window to b, or records why it cannot.
func (s *Service) startDuePatch(t *store.Tx, b *api.Blueprint) error {
	p, err := s.findSchedule(t, t.Now)
	if err != nil {
		return err
	}
	if !p.isDue() {
		return nil // another replica has started the patch meanwhile
	}
	selected, err := p.selectNodes(t)
	if err != nil {
		return err
	}
	if len(selected) == 0 {
		// Do not try again in this window. Otherwise a label that is changed later in the window would
		// unexpectedly start a patch.
		if _, err := t.Exec(setPatchedQuery, t.Now, true); err != nil {
			return err
		}
		return p.recordObstacle(t, "the selector "+p.PatchSelector+" matched no node that can be patched")
	}
	target, err := store.FindTarget(t)
	if err != nil {
		return err
	}
	free, obstacle := findFreeNodes(target, b.Rollouts, selected)
	if obstacle != "" {
		return p.recordObstacle(t, obstacle)
	}
	_, err = s.addNodeRollout(t, b, api.RebootRequest{NodeIDs: free, Order: p.PatchOrder}, &api.Patch{NoReboot: p.PatchNoReboot})
	if refusal, isProblem := errors.AsType[*api.Problem](err); isProblem && refusal.Code == api.CodeConflict {
		return p.recordObstacle(t, refusal.Detail)
	}
	if err != nil {
		return err
	}
	b.Rollouts[len(b.Rollouts)-1].Recurring = true
	// Earlier recurring patches were kept only to explain why they left nodes unpatched, which the new
	// rollout makes obsolete. See explainsUnpatchedNodes.
	b.Rollouts = slices.DeleteFunc(b.Rollouts, func(old api.Rollout) bool {
		return old.Recurring && old.State == api.RolloutCompleted && !old.ChangedImages()
	})
	if _, err := t.Exec(setPatchedQuery, t.Now, false); err != nil {
		return err
	}
	_, err = t.Audit(actionRecurringPatch, "budget/fleet",
		db.Detail{"selector": p.PatchSelector, "nodes": len(free), "held": len(selected) - len(free)})
	return err
}

// findFreeNodes returns the selected nodes that are not still part of another rollout. If no recurring
// patch can start, it returns the reason in obstacle instead. selected must not be empty.
func findFreeNodes(target api.BlueprintTarget, rollouts []api.Rollout, selected []string) (free []string, obstacle string) {
	if !target.Planning {
		return nil, describeStop(target)
	}
	holders := map[string]*api.Rollout{} // the rollout that each busy node is part of, by node ID
	for i := range rollouts {
		r := &rollouts[i]
		hasFailed := slices.ContainsFunc(r.Nodes, func(n api.RolloutNode) bool { return n.Step == api.RebootFailed })
		metBadUpdate := r.Patch != nil && r.State == api.RolloutHalted && hasFailed
		// A halted patch suggests a bad update, so it stops recurring patches. A patch from an operator who
		// is limited to some nodes does not, because that operator could make it fail on purpose, for
		// example with a short deadline, and so stop patching for the whole fleet.
		if metBadUpdate && !r.Limited {
			return nil, "the " + r.Title() + " was halted, which stops recurring patches until it is resumed or undone"
		}
		for _, n := range r.Nodes {
			if !r.State.Ended() && !n.Step.Finished() {
				holders[n.ID] = r
			}
		}
	}
	free = slices.DeleteFunc(slices.Clone(selected), func(id string) bool { return holders[id] != nil })
	if len(free) == 0 {
		r := holders[selected[0]]
		return nil, fmt.Sprintf("every selected node was part of another rollout, such as the %s, which was %s", r.Title(), r.State)
	}
	return free, ""
}

func describeStop(target api.BlueprintTarget) string {
	return "planning was stopped by " + target.SetBy + " (" + target.Reason + ")"
}

// recordObstacle stores and audits why the open maintenance window cannot start its patch, unless the
// same reason has already been recorded in this window.
func (p patchSchedule) recordObstacle(t *store.Tx, obstacle string) error {
	if obstacle == p.obstacle && !p.obstacleAt.Before(p.window.OpenedAt) {
		return nil
	}
	if _, err := t.Exec(setObstacleQuery, obstacle, t.Now); err != nil {
		return err
	}
	_, err := t.Audit(actionRecurringPatchBlocked, "budget/fleet", db.Detail{"reason": obstacle})
	return err
}

// selectNodes returns the sorted IDs of the nodes that match the patch selector and can be drained and
// rebooted. That leaves out, for example, nodes that are being removed.
func (p patchSchedule) selectNodes(from batchQuerier) ([]string, error) {
	selected, err := store.MatchNodes(from, p.PatchSelector)
	if err != nil {
		return nil, err
	}
	maps.DeleteFunc(selected, func(_ string, matches bool) bool { return !matches })
	nodes, err := findRebootable(from, slices.Collect(maps.Keys(selected)))
	return slices.Sorted(maps.Keys(nodes)), err
}

// findPatchJoiners calls the function change. If that makes further nodes match the selector of the recurring
// patch, it returns an impact that names those nodes, which the operator must confirm.
func findPatchJoiners(t *store.Tx, change func() error) ([]api.Impact, error) {
	budget, err := findBudgetOr(t, api.Budget{}) // only a stored budget has a schedule
	if err != nil {
		return nil, err
	}
	if budget.PatchSelector == "" {
		return nil, change()
	}
	p, err := findScheduleOf(t, budget, t.Now)
	if err != nil {
		return nil, err
	}
	before, err := p.selectNodes(t)
	if err != nil {
		return nil, err
	}
	if err := change(); err != nil {
		return nil, err
	}
	ids, err := p.selectNodes(t)
	if err != nil {
		return nil, err
	}
	ids = slices.DeleteFunc(ids, func(id string) bool {
		_, wasSelected := slices.BinarySearch(before, id)
		return wasSelected
	})
	if len(ids) == 0 {
		return nil, nil
	}
	nodes, err := findRebootable(t, ids)
	if err != nil {
		return nil, err
	}
	impact := api.Impact{Module: api.PatchImpact, Patch: new(p.describe(ids))}
	for _, n := range nodes {
		impact.Nodes = append(impact.Nodes, n.Title())
	}
	slices.Sort(impact.Nodes)
	return []api.Impact{impact}, nil
}

// describe returns the recurring patch of the given nodes, as it is shown to an operator for confirmation.
func (p patchSchedule) describe(nodeIDs []string) api.RecurringPatch {
	return api.RecurringPatch{
		Selector:   p.PatchSelector,
		NoReboot:   p.PatchNoReboot,
		NodeIDs:    nodeIDs,
		Now:        p.isDue(),
		NextWindow: p.window.OpensAt,
	}
}

// reschedulePatch checks how replacing the disruption budget with newBudget affects recurring patching.
// It returns the time from which maintenance windows need a patch (patchSchedule.dueFrom). If the change
// selects other nodes for patching, adds reboots, or makes a patch due now, it also returns that patch, which
// the operator must confirm.
func (s *Service) reschedulePatch(t *store.Tx, newBudget api.Budget) (dueFrom time.Time, patch *api.RecurringPatch, err error) {
	before, err := s.findSchedule(t, t.Now)
	if err != nil {
		return dueFrom, nil, err
	}
	after := before
	after.Budget, after.window = newBudget, windowStatus(newBudget.Windows, t.Now)
	// With a new selector or new windows, past windows must not count as having missed their patch.
	switch {
	case newBudget.PatchSelector == before.PatchSelector && newBudget.Windows.String() == before.Windows.String():
		dueFrom = before.dueFrom
	case after.isDue():
		dueFrom = after.window.OpenedAt
	default:
		dueFrom = t.Now
	}

	changesSelector := newBudget.PatchSelector != before.PatchSelector
	addsReboot := before.PatchNoReboot && !newBudget.PatchNoReboot
	becomesDue := after.isDue() && !before.isDue()
	disrupts := changesSelector || addsReboot || becomesDue
	if newBudget.PatchSelector == "" || !disrupts {
		return dueFrom, nil, nil
	}
	if changesSelector {
		// SelectNodes refuses a label or name that no node has, as a probable typo. An unchanged selector
		// is not checked, because it stays valid when its last node is gone.
		if _, err := store.SelectNodes(t, newBudget.PatchSelector); err != nil {
			return dueFrom, nil, err
		}
	}
	ids, err := after.selectNodes(t)
	if err != nil {
		return dueFrom, nil, err
	}
	return dueFrom, new(after.describe(ids)), nil
}

// explainsUnpatchedNodes reports whether an ended rollout must stay in the blueprint when a new rollout,
// newRollout, starts. That is so for a recurring patch that is the fleet status's only record of why a
// node was left unpatched, or of why the patch reached no node at all.
func explainsUnpatchedNodes(ended api.Rollout, newRollout *api.Rollout) bool {
	if !ended.Recurring {
		return false
	}
	reachedNone := ended.Verified == 0 && len(ended.Deferred) > 0
	if reachedNone && newRollout.Patch == nil {
		return true
	}
	return slices.ContainsFunc(ended.Nodes, func(n api.RolloutNode) bool { return len(n.Difference) > 0 })
}

// withoutDifferences returns a copy of an ended rollout's nodes. It clears Difference, the reason why the
// rollout skipped a node, for each node whose ID is a key of the map patched. A new patch covers those
// nodes, so they must no longer be reported as skipped.
func withoutDifferences(nodes []api.RolloutNode, patched map[string]int) []api.RolloutNode {
	nodes = slices.Clone(nodes)
	for i := range nodes {
		if _, found := patched[nodes[i].ID]; found {
			nodes[i].Difference = nil
		}
	}
	return nodes
}
