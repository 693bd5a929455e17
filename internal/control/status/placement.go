package status

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/blueprint"
)

// Placements returns one page of placements and, if the filter asks for it, their health.
func (s *Service) Placements(ctx context.Context, f api.PlacementFilter) (api.Page[api.PlacementRecord], error) {
	page, err := s.planning.ListPlacements(ctx, f)
	if err != nil {
		return page, err
	}
	if !f.WithStatus {
		return page, nil
	}
	health, err := s.FleetHealth(ctx)
	if err != nil && ctx.Err() == nil { // the list is still useful without the health
		s.Log.Warn("cannot add the health to a list of placements", "error", err)
		return page, nil
	}
	for i, p := range page.Items {
		if status, ok := health.Placements[p.ID]; ok {
			page.Items[i].Status = &status
			continue
		}
		// The placement has ended. It may still wait for its module's forget command, or for its node.
		k := slices.IndexFunc(health.HandOvers, func(h api.HandOverStatus) bool { return h.Placement == p.ID })
		if k >= 0 {
			page.Items[i].Status = &api.PlacementStatus{HandOver: health.HandOvers[k].Summary()}
		} else if f.State == "" && p.State == api.PlacementRemoved {
			reason := "its node has not confirmed the removal; see muster module explain " + p.ID
			page.Items[i].Status = &api.PlacementStatus{Health: api.HealthUnknown, Reason: reason}
		}
	}
	return page, err
}

// Placement returns a placement with its health, its hook calls, and its entry in the target blueprint.
func (op Operations) Placement(ctx context.Context, id string) (api.PlacementDetail, error) {
	p, err := op.planning.LoadPlacement(ctx, id)
	if err != nil {
		return api.PlacementDetail{}, err
	}
	d := api.PlacementDetail{PlacementRecord: p}
	if d.Hooks, err = op.webhooks.PlacementHooks(ctx, id); err != nil {
		return d, err
	}
	handOvers, err := op.handOvers(ctx, func(h api.HandOverStatus) bool { return h.Placement == id })
	if err != nil {
		return d, err
	}
	if len(handOvers) > 0 {
		d.HandOver = &handOvers[0]
	}
	h, err := op.delivery.As(op.by).NodeHealth(ctx, p.NodeID)
	if err != nil {
		return d, err
	}
	if i := slices.IndexFunc(h.Placements, func(h api.PlacementHealth) bool { return h.ID == id }); i >= 0 {
		n, err := op.nodes.LinkedNode(ctx, p.NodeID)
		if err != nil {
			return d, err
		}
		// If the BMC has seen the machine powered off, the health that its agent last reported is void.
		if err := op.applyPower(ctx, &n.Node, h.Placements); err != nil {
			return d, err
		}
		d.Health = &h.Placements[i]
	}

	_, target, err := op.planning.LoadTarget(ctx)
	if err != nil {
		return d, err
	}
	if target == nil {
		return d, nil
	}
	if z := target.DNS; z != nil {
		if i := slices.IndexFunc(z.Records, func(r api.DNSRecord) bool { return r.Placement == id }); i >= 0 {
			d.DNS = z.Records[i].Status()
		}
	}
	for i := range target.Nodes {
		n := &target.Nodes[i]
		if n.ID != p.NodeID {
			continue
		}
		d.Hostname = n.Hostname
		for k := range n.Placements {
			if n.Placements[k].ID == id {
				d.Target = new(n.Placements[k])
				d.Guest = blueprint.DescribeGuest(target, d.Target)
			}
		}
	}
	if d.Guest != nil && d.Health != nil && d.Health.Guest != nil {
		d.Guest.Addresses = d.Health.Guest.Addresses
	}
	if d.Target != nil && !op.by.May(api.ActPlanChange) {
		planning.HidePlacementValues(d.Target)
	}
	if d.Target != nil && op.by.Selector != "" {
		// The inputs include addresses of other nodes, which an operator who is limited to certain nodes
		// must not see.
		d.Target.Inputs, d.Target.Changes = nil, nil
	}
	return d, nil
}

// Moves returns one page of the moves of placements between nodes.
func (s *Service) Moves(ctx context.Context, f api.MoveFilter) (page api.Page[api.MoveRecord], err error) {
	if f.ServerUUID != "" {
		if f.ServerUUID, err = core.ParseMachineUUID(f.ServerUUID); err != nil {
			return page, err
		}
	}
	if page, err = s.registration.ListMoves(ctx, f); err != nil {
		return page, err
	}
	// The stored progress of a live migration may be old, so the source node's latest report updates it.
	for _, v := range page.Items {
		if m := v.Migration; m != nil && !m.State.Ended() {
			h, err := s.delivery.LoadHealth(ctx, v.From)
			if err != nil && !api.IsCode(err, api.CodeNotFound) {
				return page, err
			}
			if i := slices.IndexFunc(h.Placements, func(h api.PlacementHealth) bool { return h.ID == v.Placement }); i >= 0 {
				*m = m.WithProgress(h.Placements[i].Guest)
			}
		}
	}
	return page, nil
}

// BlueprintDiff returns the differences between the blueprints with the IDs fromID and toID. If fromID
// is empty, it stands for the parent of the blueprint toID.
func (s *Service) BlueprintDiff(ctx context.Context, fromID, toID string) (api.BlueprintDiff, error) {
	newer, err := s.planning.LoadBlueprint(ctx, toID)
	if err != nil {
		return api.BlueprintDiff{}, err
	}
	older := api.BlueprintDetail{}
	if fromID == "" {
		fromID = newer.Parent
	}
	if fromID != "" {
		if older, err = s.planning.LoadBlueprint(ctx, fromID); err != nil {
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
