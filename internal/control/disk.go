package control

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

func (s session) Disks(ctx context.Context, f api.DiskFilter) (api.Page[api.NodeDisk], error) {
	page, err := s.store.ListDisks(ctx, f)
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

func (s session) UnadoptedDisks(ctx context.Context, f api.UnadoptedDiskFilter) (api.Page[api.UnadoptedDisk], error) {
	return s.store.UnadoptedDisks(ctx, f)
}

func (s session) AdoptDisk(ctx context.Context, nodeID string, a api.AdoptDiskRequest) (api.AdoptedDisk, error) {
	return s.store.AdoptDisk(ctx, s.now(), s.by, nodeID, a)
}

func (s session) TransitionDisk(ctx context.Context, diskID string, e api.Event) (api.NodeDisk, error) {
	return s.store.ChangeDisk(ctx, s.now(), s.by, diskID, e, nil)
}

func (s session) ExpungeDisk(ctx context.Context, diskID string, x api.ExpungeRequest) (api.NodeDisk, error) {
	if x.Erase != nil {
		return api.NodeDisk{}, api.Invalid("erase", "applies only to nodes; to expunge and erase a disk, approve its erasure with the removal expunge_disk")
	}
	if x.ConfirmOff {
		return api.NodeDisk{}, api.Invalid("confirm_off", "applies only to nodes; a disk's placements are replaced when its agent confirms or its node is fenced")
	}
	guarded, err := s.guardLoss(ctx, nil, []string{diskID}, x.AbandonData)
	if err != nil {
		return api.NodeDisk{}, err
	}
	return s.store.ChangeDisk(guarded, s.now(), s.by, diskID, lifecycle.ExpungeDisk, &x)
}

func (s session) ReplaceDisk(ctx context.Context, diskID string, r api.ReplaceDiskRequest) (api.NodeDisk, error) {
	return s.store.ReplaceDisk(ctx, s.now(), s.by, diskID, r)
}

func (s session) LabelDisk(ctx context.Context, diskID string, c api.LabelChange) (api.NodeDisk, error) {
	return s.store.LabelDisk(ctx, s.now(), s.by, diskID, c)
}

func (s session) LabelDisks(ctx context.Context, c api.BulkLabelChange) ([]api.NodeDisk, error) {
	return s.store.LabelDisks(ctx, s.now(), s.by, c)
}
