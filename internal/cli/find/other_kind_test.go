package find

import (
	"context"

	"muster.internal/api"
)

// noOtherKinds is a fleet in which a name that a test does not find stands for nothing else.
type noOtherKinds struct{ api.Fleet }

var errNone = api.Problemf(api.CodeNotFound, "there is none")

func (noOtherKinds) Placements(context.Context, api.PlacementFilter) (page api.Page[api.PlacementRecord], _ error) {
	return page, errNone
}

func (noOtherKinds) Placement(context.Context, string) (d api.PlacementDetail, _ error) {
	return d, errNone
}

func (noOtherKinds) MachineView(context.Context, string) (d api.MachineDetail, _ error) {
	return d, errNone
}

func (noOtherKinds) Disks(context.Context, api.DiskFilter) (page api.Page[api.NodeDisk], _ error) {
	return page, nil
}
