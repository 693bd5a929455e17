package planning

import (
	"context"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// actionRecurringPatch is the audit action for the patch rollout of a maintenance window. Its entry
// also keeps replicas from starting another in the same window.
const actionRecurringPatch = "recurring_patch"

const recurringPatchInterval = 10 * time.Second

// PatchInWindow starts the patch rollout of the maintenance window that is open, if the budget asks
// for one. It waits while another rollout of nodes is unfinished: a halted one may have met a bad update.
func (s *Service) PatchInWindow(ctx context.Context, now time.Time) error {
	selector, err := db.Load(ctx, s.Read, "checking for a recurring patch", func(r *db.ReadTx) (string, error) {
		return s.findDueSelector(r, now)
	})
	if err != nil || selector == "" {
		return err
	}
	return s.ChangeRollouts(ctx, now, api.SystemCaller, nil, func(t *store.Tx, b *api.Blueprint) error {
		if slices.ContainsFunc(b.Rollouts, func(r api.Rollout) bool { return r.Kind == api.RolloutReboot && !r.State.Ended() }) {
			return nil
		}
		selector, err := s.findDueSelector(t, now)
		if err != nil || selector == "" {
			return err
		}
		ids, err := selectPatchable(t, selector)
		if err != nil {
			return err
		}
		if _, err := t.Audit(actionRecurringPatch, "budget/fleet", db.Detail{"selector": selector, "nodes": len(ids)}); err != nil || len(ids) == 0 {
			return err
		}
		_, err = s.addNodeRollout(t, b, api.RebootRequest{NodeIDs: ids}, &api.Patch{})
		return err
	})
}

// findDueSelector returns the budget's PatchSelector if a window is open and has had no patch, or else "".
func (s *Service) findDueSelector(from db.Querier, now time.Time) (string, error) {
	b, err := s.findBudget(from)
	window := windowStatus(b.Windows, now)
	if err != nil || b.PatchSelector == "" || window.Closed {
		return "", err
	}
	var last int64
	_, err = from.Get(db.LastAuditEntryQuery, []any{"budget/fleet", actionRecurringPatch}, &last, new(string), new(string))
	if err != nil || last >= db.Micros(window.OpenedAt) {
		return "", err
	}
	return b.PatchSelector, nil
}

// selectPatchable returns the selected nodes, without those that cannot take a turn, such as the ones that are leaving.
func selectPatchable(t *store.Tx, selector string) ([]string, error) {
	selected, err := store.SelectNodes(t, selector)
	if err != nil {
		return nil, err
	}
	maps.DeleteFunc(selected, func(_ string, matches bool) bool { return !matches })
	nodes, err := findRebootable(t, slices.Collect(maps.Keys(selected)))
	return slices.Sorted(maps.Keys(nodes)), err
}
