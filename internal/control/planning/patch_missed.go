package planning

import (
	"cmp"
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// MissedPatch returns the last maintenance window if its recurring patch did not start or did not reach
// all nodes, and otherwise nil. The result is computed from the schedule and the current time, so it also
// covers a window during which no replica was running.
func (s *Service) MissedPatch(ctx context.Context, now time.Time) (*api.MissedPatch, error) {
	p, err := db.Load(ctx, s.Read, "checking for a missed patch", func(r *db.ReadTx) (patchSchedule, error) {
		return s.findSchedule(r, now)
	})
	if err != nil {
		return nil, err
	}
	if p.PatchSelector == "" {
		return nil, nil
	}
	if missed := p.findUnstarted(); missed != nil {
		return missed, nil
	}
	target, b, err := s.LoadTarget(ctx)
	if err != nil {
		return nil, err
	}
	if b == nil || !p.window.Closed {
		return nil, nil
	}
	return p.findUnfinished(target, b.Rollouts), nil
}

// findUnstarted looks at the latest maintenance window that can no longer start its recurring patch. It
// returns that window, with the cause, if no patch has started since the window opened. Otherwise it
// returns nil.
func (p patchSchedule) findUnstarted() *api.MissedPatch {
	// If the current window can still start its patch, the window before it is examined.
	gaveUpCurrent := p.gaveUp && !p.isDue()
	isOver := p.window.Closed || gaveUpCurrent
	last := p.window.OpenedAt
	if !isOver {
		// A second before the current window opened, the most recent window was the previous one.
		last = windowStatus(p.Windows, last.Add(-time.Second)).OpenedAt
	}
	started := !p.patchedAt.Before(last) && !p.gaveUp
	switch {
	case started || last.Before(p.dueFrom):
		return nil
	case p.obstacleAt.Before(last): // no obstacle was recorded, so no replica attempted the patch
		return &api.MissedPatch{
			Window: last,
			Cause:  "musterd was not running, was in recovery mode, or could not write to its database",
		}
	}
	return &api.MissedPatch{Window: last, Cause: p.obstacle}
}

// findUnfinished returns the last maintenance window, with the cause, if a recurring patch has nodes that
// it has not begun to patch. Otherwise it returns nil. The caller has checked that the window has closed.
func (p patchSchedule) findUnfinished(target api.BlueprintTarget, rollouts []api.Rollout) *api.MissedPatch {
	for _, r := range rollouts {
		waiting := 0
		for _, n := range r.Nodes {
			if n.Step.AwaitsTurn() {
				waiting++
			}
		}
		if !r.Recurring || waiting == 0 {
			continue
		}
		continues := r.FollowsWindows() && !r.State.Ended()
		reachedNone := r.State == api.RolloutCompleted && r.Verified == 0
		if !continues && !reachedNone {
			continue
		}
		cause := "it is " + string(r.State) + ": " + cmp.Or(r.Reason, "other nodes are finishing their turns")
		if !target.Planning {
			cause = describeStop(target)
		}
		cause = api.Count(waiting, "node") + " of the " + r.Title() + " had no turn; " + cause
		return &api.MissedPatch{Window: p.window.OpenedAt, Cause: cause, Rollout: r.ID}
	}
	return nil
}

// makeUpForMissedPatch stops reporting a maintenance window as missed once an operator has made up for it.
// That is the case when r, a manual patch of all packages, completes and has covered every node that the
// recurring patch selects. The argument old is the same rollout in the previous target blueprint.
func makeUpForMissedPatch(t *store.Tx, old, r api.Rollout) error {
	completes := r.State == api.RolloutCompleted && old.State != api.RolloutCompleted
	isFullPatch := r.Patch != nil && len(r.Patch.Packages) == 0
	if !completes || !isFullPatch || r.Recurring {
		return nil
	}
	budget, err := findBudgetOr(t, api.Budget{}) // only a stored budget has a schedule
	if err != nil {
		return err
	}
	if budget.PatchSelector == "" {
		return nil
	}
	p, err := findScheduleOf(t, budget, t.Now)
	if err != nil {
		return err
	}
	missed := p.findUnstarted()
	if missed == nil {
		return nil
	}
	selected, err := p.selectNodes(t)
	if err != nil {
		return err
	}
	patched := map[string]bool{}
	for _, n := range r.Nodes {
		patched[n.ID] = n.Step == api.RebootDone || n.Step == api.RebootUnchanged
	}
	if len(selected) == 0 || slices.ContainsFunc(selected, func(id string) bool { return !patched[id] }) {
		return nil
	}
	// Move the schedule's dueFrom past the missed window. A window that opened before dueFrom is never
	// reported as missed.
	_, err = t.Exec(setDueFromQuery, missed.Window.Add(time.Second))
	return err
}
