package planning

import (
	"context"
	"errors"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/selector"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// findGroups returns, by node ID, the index of the first selector in order that matches each given node, or
// len(order) if none does.
func findGroups(from db.Querier, order, nodeIDs []string) (map[string]int, error) {
	groups := map[string]int{}
	for _, id := range nodeIDs {
		groups[id] = len(order)
	}
	for i, selector := range order {
		matches, err := store.MatchNodes(from, selector)
		if err != nil {
			return nil, err
		}
		for _, id := range nodeIDs {
			if matches[id] {
				groups[id] = min(groups[id], i)
			}
		}
	}
	return groups, nil
}

// requireGroups is like findGroups, but returns a conflict if a group is empty, because the next group would then
// go first unnoticed.
func requireGroups(from db.Querier, order, nodeIDs []string) (map[string]int, error) {
	groups, err := findGroups(from, order, nodeIDs)
	if err != nil {
		return nil, err
	}
	used := slices.Collect(maps.Values(groups))
	for i, selector := range order {
		if !slices.Contains(used, i) {
			return nil, api.Problemf(api.CodeConflict, "the group %.200q of the order has none of the %s to reboot or patch; "+
				"correct its selector, or include its nodes", selector, api.Count(len(groups), "node"))
		}
	}
	return groups, nil
}

// checkExclusions returns a conflict if a negated term of an operator's order is probably mistyped, because its group
// would then take the very nodes that were meant to go later. A stored order is not checked again.
func checkExclusions(from db.Querier, order []string) error {
	isNegated := func(term selector.Term) bool { return term.Negated }
	for _, group := range order {
		if !slices.ContainsFunc(module.NewSelector(group).Terms(), isNegated) {
			continue
		}
		matches, err := store.SelectNodes(from, group)
		if api.IsCode(err, api.CodeInvalid) {
			return api.Problemf(api.CodeConflict, "the group %.200q of the order tests a label or name that no machine has; "+
				"correct its selector", group)
		}
		if err != nil {
			return err
		}
		if !slices.Contains(slices.Collect(maps.Values(matches)), false) {
			return api.Problemf(api.CodeConflict, "the group %.200q of the order takes every node, so none would go later; "+
				"correct its selector, or omit the group", group)
		}
	}
	return nil
}

// PatchOrderObstacle returns why the order of the recurring patch would keep it from starting now, or "".
func (s *Service) PatchOrderObstacle(ctx context.Context) (string, error) {
	return db.Load(ctx, s.Snapshot, "checking the order of the recurring patch", func(r *db.ReadTx) (string, error) {
		b, err := s.FindBudget(r)
		if err != nil {
			return "", err
		}
		err = checkPatchOrder(r, b)
		if refusal, isProblem := errors.AsType[*api.Problem](err); isProblem && refusal.Code == api.CodeConflict {
			return refusal.Detail, nil
		}
		return "", err
	})
}

// A batchQuerier is a transaction of either kind that can look up many keys at once.
type batchQuerier interface {
	db.Querier
	EachBatch(m *db.BatchQuery, keys []any, f func(scan db.Scan) error) error
}

// checkPatchOrder returns a conflict if a group of the recurring patch has no node.
func checkPatchOrder(from batchQuerier, b api.Budget) error {
	if len(b.PatchOrder) == 0 {
		return nil
	}
	ids, err := patchSchedule{Budget: b}.selectNodes(from)
	if err != nil {
		return err
	}
	_, err = requireGroups(from, b.PatchOrder, ids)
	return err
}
