package status

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

func (s *Service) BlueprintDiff(ctx context.Context, from, to string) (api.BlueprintDiff, error) {
	newer, err := s.planning.LoadBlueprint(ctx, to)
	if err != nil {
		return api.BlueprintDiff{}, err
	}
	older := api.BlueprintDetail{}
	if from == "" {
		from = newer.Parent
	}
	if from != "" {
		if older, err = s.planning.LoadBlueprint(ctx, from); err != nil {
			return api.BlueprintDiff{}, err
		}
	}
	nodes, err := api.All(ctx, s.nodes.ListNodes, api.NodeFilter{})
	serials := map[string]string{}
	for _, n := range nodes {
		serials[n.ID] = n.Serial
	}
	d := blueprint.Diff(&older.Blueprint, &newer.Blueprint)
	d.Rollouts = blueprint.DiffRollouts(&older.Blueprint, &newer.Blueprint)
	return blueprint.NameBySerial(d, func(id string) string { return serials[id] }), err
}
