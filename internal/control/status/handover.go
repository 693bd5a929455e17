package status

import (
	"context"
	"slices"

	"muster.internal/api"
)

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

// handOvers returns the progress of the placements that are being evacuated or forgotten. It reads
// the fleet's status only if the target blueprint has any.
func (s *Service) handOvers(ctx context.Context, match func(api.HandOverStatus) bool) (found []api.HandOverStatus, err error) {
	_, target, err := s.planning.LoadTarget(ctx)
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

func hasHandOver(n api.BlueprintNode) bool {
	for i := range n.Placements {
		if p := &n.Placements[i]; p.Evacuation != nil || p.Forget != nil {
			return true
		}
	}
	return false
}
