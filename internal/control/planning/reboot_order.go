package planning

import (
	"maps"
	"slices"

	"muster.internal/api"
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

// checkPatchOrder returns a conflict if a group of the recurring patch has no node.
func checkPatchOrder(t *store.Tx, b api.Budget) error {
	if len(b.PatchOrder) == 0 {
		return nil
	}
	ids, err := patchSchedule{Budget: b}.selectNodes(t)
	if err != nil {
		return err
	}
	_, err = requireGroups(t, b.PatchOrder, ids)
	return err
}
