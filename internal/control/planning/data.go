package planning

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

func (op Operations) ReleaseData(ctx context.Context, module string, r api.ReleaseDataRequest) (api.ReleasedData, error) {
	result := api.ReleasedData{Released: []api.PlacementData{}}
	if r.Placement != "" && r.Node+r.Disk != "" || r.Node != "" && r.Disk != "" {
		return result, api.Invalid("placement_id", "only one of placement_id, node_id and disk_id can be set")
	}
	in, _, err := op.ReadInput(ctx, true)
	if err != nil {
		return result, err
	}
	all := planner.Releasable(in, module, r)
	if len(all) == 0 && r.Placement != "" {
		return result, api.Problemf(api.CodeConflict, "cannot release the data of placement %.64q: it is no placement of module %.64q "+
			"that has left data behind or waits for an operator; a drain command cannot be skipped; see muster explain placement", r.Placement, module)
	}
	for _, a := range all {
		result.Released = append(result.Released, a.PlacementData)
	}
	return result, op.AbandonData(ctx, op.Now(), op.by, all)
}
