package status

import (
	"context"
	"slices"

	"muster.internal/api"
)

// Disks returns one page of disks. Each disk includes the progress of any evacuate or forget command that
// a module is running for a placement on the disk.
func (s *Service) Disks(ctx context.Context, f api.DiskFilter) (api.Page[api.NodeDisk], error) {
	page, err := s.hardware.ListDisks(ctx, f)
	if err != nil {
		return page, err
	}
	all, err := s.handOvers(ctx, func(h api.HandOverStatus) bool { return h.Disk != "" })
	for _, h := range all {
		if i := slices.IndexFunc(page.Items, func(d api.NodeDisk) bool { return d.ID == h.Disk }); i >= 0 {
			page.Items[i].HandOvers = append(page.Items[i].HandOvers, h)
		}
	}
	return page, err
}

// handOvers returns the hand-overs for which the function match returns true. A hand-over is a run of a
// module's evacuate command, which moves a placement's data away, or of its forget command, which tells the
// application that a placement is gone. The fleet's status is read only if the target blueprint has any.
func (s *Service) handOvers(ctx context.Context, match func(api.HandOverStatus) bool) (found []api.HandOverStatus, err error) {
	_, target, err := s.planning.LoadTarget(ctx)
	if err != nil {
		return nil, err
	}
	if target == nil || !slices.ContainsFunc(target.Nodes, hasHandOver) {
		return nil, nil
	}
	health, err := s.FleetHealth(ctx)
	for _, h := range health.HandOvers {
		if match(h) {
			found = append(found, h)
		}
	}
	return found, err
}

// hasHandOver reports whether one of a node's placements is being evacuated or waits for its module's
// forget command.
func hasHandOver(n api.BlueprintNode) bool {
	for i := range n.Placements {
		if p := &n.Placements[i]; p.Evacuation != nil || p.Forget != nil {
			return true
		}
	}
	return false
}
