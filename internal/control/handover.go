package control

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// handOvers returns the progress of the placements that are being drained or forgotten. It reads
// the fleet's status only if the target blueprint has any.
func (s session) handOvers(ctx context.Context, match func(api.HandOverStatus) bool) (found []api.HandOverStatus, err error) {
	_, target, err := s.store.LoadTarget(ctx)
	if err != nil || target == nil || !slices.ContainsFunc(target.Nodes, hasHandOver) {
		return nil, err
	}
	health, err := s.FleetHealth(ctx)
	for _, h := range health.HandOvers {
		if match(h) {
			found = append(found, h)
		}
	}
	return found, err
}

// mustHoldRetire reports whether the node has a placement whose application must be asked before
// it stops. A retiring agent would remove it unasked.
func (q *Poll) mustHoldRetire(ctx context.Context) (bool, error) {
	_, target, err := q.c.store.LoadTarget(ctx)
	return err == nil && target != nil && blueprint.MustAskBeforeRemoval(target, q.by.NodeID), err
}

func hasHandOver(n api.BlueprintNode) bool {
	for i := range n.Placements {
		if p := &n.Placements[i]; p.Drain != nil || p.Forget != nil {
			return true
		}
	}
	return false
}
