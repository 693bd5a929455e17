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

const recurringPatchInterval = 10 * time.Second

var (
	getScheduleQuery = db.Define("budget/get-schedule", `SELECT patch_due_from, patched_at, patch_given_up, patch_obstacle, patch_obstacle_at FROM budget WHERE id = 1`)
	setDueFromQuery  = db.Define("budget/set-due-from", `UPDATE budget SET patch_due_from = $1 WHERE id = 1`)
	setPatchedQuery  = db.Define("budget/set-patched", `UPDATE budget SET patched_at = $1, patch_given_up = $2, patch_obstacle = '' WHERE id = 1`)
	setObstacleQuery = db.Define("budget/set-obstacle", `UPDATE budget SET patch_obstacle = $1, patch_obstacle_at = $2 WHERE id = 1`)
)

// A patchSchedule is the state of recurring patching at one moment.
type patchSchedule struct {
	api.Budget
	window     api.WindowStatus
	dueFrom    time.Time // windows that opened before this owe no patch
	patchedAt  time.Time // when a window last had its one attempt
	gaveUp     bool      // that attempt started no patch
	obstacle   string    // why a window has had no patch, as last seen at obstacleAt
	obstacleAt time.Time
}

func (s *Service) findSchedule(from db.Querier, now time.Time) (patchSchedule, error) {
	budget, err := s.findBudget(from)
	if err != nil {
		return patchSchedule{}, err
	}
	return findScheduleOf(from, budget, now)
}

func findScheduleOf(from db.Querier, budget api.Budget, now time.Time) (p patchSchedule, err error) {
	p.Budget = budget
	var dueFrom, patchedAt, obstacleAt int64
	_, err = from.Get(getScheduleQuery, nil, &dueFrom, &patchedAt, &p.gaveUp, &p.obstacle, &obstacleAt)
	p.dueFrom, p.patchedAt, p.obstacleAt = db.FromMicros(dueFrom), db.FromMicros(patchedAt), db.FromMicros(obstacleAt)
	p.window = windowStatus(p.Windows, now)
	return p, err
}

// isDue reports whether a window is open and has yet to start its patch.
func (p patchSchedule) isDue() bool {
	return p.PatchSelector != "" && !p.window.Closed && p.patchedAt.Before(p.window.OpenedAt)
}

// PatchInWindow starts the patch rollout of the maintenance window that is open, if the budget asks
// for one. If it cannot, it records why, and a later call tries again.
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

func (s *Service) startDuePatch(t *store.Tx, b *api.Blueprint) error {
	p, err := s.findSchedule(t, t.Now)
	if err != nil {
		return err
	}
	if !p.isDue() {
		return nil // another replica was first
	}
	selected, err := p.selectNodes(t)
	if err != nil {
		return err
	}
	if len(selected) == 0 { // this ends the window's attempt, so that a later change of a label starts nothing unasked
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
	_, err = s.addNodeRollout(t, b, api.RebootRequest{NodeIDs: free}, &api.Patch{NoReboot: p.PatchNoReboot})
	if refusal, isProblem := errors.AsType[*api.Problem](err); isProblem && refusal.Code == api.CodeConflict {
		return p.recordObstacle(t, refusal.Detail)
	}
	if err != nil {
		return err
	}
	b.Rollouts[len(b.Rollouts)-1].Recurring = true
	b.Rollouts = slices.DeleteFunc(b.Rollouts, func(old api.Rollout) bool { // see explainsUnpatchedNodes
		return old.Recurring && old.State == api.RolloutCompleted && !old.ChangedImages()
	})
	if _, err := t.Exec(setPatchedQuery, t.Now, false); err != nil {
		return err
	}
	_, err = t.Audit(actionRecurringPatch, "budget/fleet", db.Detail{"selector": p.PatchSelector, "nodes": len(free), "held": len(selected) - len(free)})
	return err
}

// findFreeNodes returns the selected nodes that no other rollout has yet to finish, or why no patch can start.
func findFreeNodes(target api.BlueprintTarget, rollouts []api.Rollout, selected []string) (free []string, obstacle string) {
	if !target.Planning {
		return nil, describeStop(target)
	}
	holders := map[string]*api.Rollout{}
	for i := range rollouts {
		r := &rollouts[i]
		hasFailed := slices.ContainsFunc(r.Nodes, func(n api.RolloutNode) bool { return n.Step == api.RebootFailed })
		metBadUpdate := r.Patch != nil && r.State == api.RolloutHalted && hasFailed
		if metBadUpdate && !r.Limited { // a team can make its own patch fail, for example with a short deadline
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

// recordObstacle stores why the open window has no patch, unless that is known.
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

// selectNodes returns the selected nodes, without those that cannot take a turn, such as the ones that are leaving.
func (p patchSchedule) selectNodes(t *store.Tx) ([]string, error) {
	selected, err := store.MatchNodes(t, p.PatchSelector)
	if err != nil {
		return nil, err
	}
	maps.DeleteFunc(selected, func(_ string, matches bool) bool { return !matches })
	nodes, err := findRebootable(t, slices.Collect(maps.Keys(selected)))
	return slices.Sorted(maps.Keys(nodes)), err
}

// findPatchJoiners runs change. If that adds nodes to the recurring patch, it returns the impact to confirm.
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
	ids = slices.DeleteFunc(ids, func(id string) bool { _, was := slices.BinarySearch(before, id); return was })
	if len(ids) == 0 {
		return nil, nil
	}
	nodes, err := findRebootable(t, ids)
	if err != nil {
		return nil, err
	}
	impact := api.Impact{Module: api.PatchImpact,
		Patch: &api.RecurringPatch{Selector: p.PatchSelector, NoReboot: p.PatchNoReboot, NodeIDs: ids, Now: p.isDue(), NextWindow: p.window.OpensAt}}
	for _, n := range nodes {
		impact.Nodes = append(impact.Nodes, n.Title())
	}
	slices.Sort(impact.Nodes)
	return []api.Impact{impact}, nil
}

// reschedulePatch prepares for a change of the budget to next. It refuses one that starts patching
// and is not confirmed. The returned time is the new patchSchedule.dueFrom.
func (s *Service) reschedulePatch(t *store.Tx, next api.Budget, confirmed bool) (dueFrom time.Time, err error) {
	before, err := s.findSchedule(t, t.Now)
	if err != nil {
		return dueFrom, err
	}
	after := before
	after.Budget, after.window = next, windowStatus(next.Windows, t.Now)
	switch {
	case next.PatchSelector == before.PatchSelector && next.Windows.String() == before.Windows.String():
		dueFrom = before.dueFrom
	case after.isDue():
		dueFrom = after.window.OpenedAt
	default:
		dueFrom = t.Now
	}
	selects := next.PatchSelector != before.PatchSelector
	addsReboot := before.PatchNoReboot && !next.PatchNoReboot
	becomesDue := after.isDue() && !before.isDue()
	disrupts := selects || addsReboot || becomesDue
	if next.PatchSelector == "" || !disrupts {
		return dueFrom, nil
	}
	if selects { // only a new selector is checked for typing errors
		if _, err := store.SelectNodes(t, next.PatchSelector); err != nil {
			return dueFrom, err
		}
	}
	ids, err := after.selectNodes(t)
	if err != nil {
		return dueFrom, err
	}
	if confirmed {
		return dueFrom, nil
	}
	return dueFrom, api.UnconfirmedPatch(api.RecurringPatch{Selector: next.PatchSelector, NoReboot: next.PatchNoReboot, NodeIDs: ids,
		Now: after.isDue(), NextWindow: after.window.OpensAt})
}

// explainsUnpatchedNodes reports whether the status still needs an ended rollout once next has started. It is
// the only record of why a recurring patch left a node alone, or reached none, until the next one starts.
func explainsUnpatchedNodes(ended api.Rollout, next *api.Rollout) bool {
	if !ended.Recurring {
		return false
	}
	reachedNone := ended.Verified == 0 && len(ended.Deferred) > 0
	if reachedNone && next.Patch == nil {
		return true
	}
	return slices.ContainsFunc(ended.Nodes, func(n api.RolloutNode) bool { return len(n.Difference) > 0 })
}

// withoutDifferences returns a copy of nodes in which those that are being patched no longer count as left alone.
func withoutDifferences(nodes []api.RolloutNode, patched map[string]int) []api.RolloutNode {
	nodes = slices.Clone(nodes)
	for i := range nodes {
		if _, found := patched[nodes[i].ID]; found {
			nodes[i].Difference = nil
		}
	}
	return nodes
}
