package status

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
)

// Nodes returns one page of nodes, with their connection states and, if the filter asks for it, their health.
func (s *Service) Nodes(ctx context.Context, f api.NodeFilter) (api.Page[api.Node], error) {
	page, err := s.nodes.ListNodes(ctx, f)
	if err != nil {
		return page, err
	}
	for i := range page.Items {
		s.MarkConnected(&page.Items[i])
	}
	if !f.WithStatus {
		return page, nil
	}
	health, err := s.FleetHealth(ctx)
	for i, n := range page.Items {
		if status, ok := health.Nodes[n.ID]; ok {
			page.Items[i].Status = &status
		}
	}
	return page, err
}

// Node returns a node together with details from other services, such as its erasure, quorum, load and health.
func (s *Service) Node(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	d, err := s.nodes.LinkedNode(ctx, nodeID)
	if err != nil {
		return d, err
	}
	if d.Erasure, err = s.erasure.MachineErasure(ctx, d.Node); err != nil {
		return d, err
	}
	if d.ExpungeSteps, err = s.nodes.ExpungeSteps(ctx, &d); err != nil {
		return d, err
	}
	if err := s.quorums.AddQuorum(ctx, &d); err != nil {
		return d, err
	}
	if d.Overlay, err = s.overlayMember(ctx, d.ID); err != nil {
		return d, err
	}
	if d.LocalBoot, err = s.netboot.LocalBoot(ctx, d.Node); err != nil {
		return d, err
	}
	if d.Load, err = s.delivery.NodeLoad(ctx, nodeID); err != nil {
		return d, err
	}
	d.Load = s.Presence.NewerLoad(nodeID, d.Load)
	_, target, err := s.planning.LoadTarget(ctx)
	if err != nil {
		return d, err
	}
	planned := blueprint.FindNode(target, nodeID)
	d.LeftBehind = blueprint.LeftOn(target, nodeID)
	d.Stopped = stoppedPlacements(planned)
	d.PlacementNames = placementNames(planned)
	d.SharedVersions = sharedVersions(target, nodeID)
	if planned != nil && hasHandOver(*planned) {
		d.HandOvers, err = s.handOvers(ctx, func(h api.HandOverStatus) bool { return h.Node == nodeID })
		if err != nil {
			return d, err
		}
	}
	h, err := s.delivery.LoadHealth(ctx, nodeID)
	if err != nil {
		return d, err
	}
	d.Health = h.Placements
	err = s.applyPower(ctx, &d.Node, d.Health)
	return d, err
}

// stoppedPlacements returns the IDs of the placements on n whose stop the agent has confirmed. n may be nil.
func stoppedPlacements(n *api.BlueprintNode) (ids []string) {
	if n == nil {
		return nil
	}
	for i := range n.Placements {
		if p := &n.Placements[i]; p.RunState == api.RunPaused {
			ids = append(ids, p.ID)
		}
	}
	return ids
}

// placementNames returns the names of the placements on n, by ID. n may be nil.
func placementNames(n *api.BlueprintNode) map[string]string {
	names := map[string]string{}
	if n == nil {
		return names
	}
	for i := range n.Placements {
		names[n.Placements[i].ID] = n.Placements[i].Name
	}
	return names
}

// sharedVersions returns the versions that the target blueprint has of the DNS zone and of the overlay's peer
// list, keyed by their names. It omits either one if the node does not receive it. target may be nil.
func sharedVersions(target *api.Blueprint, nodeID string) map[string]int64 {
	if target == nil {
		return nil
	}
	versions, readers := map[string]int64{}, blueprint.NewSharedReaders(target)
	for name, v := range target.Shared {
		if readers.Includes(nodeID, name) {
			versions[name] = v.Version
		}
	}
	return versions
}

// overlayMember returns the node's membership of the WireGuard overlay in the target blueprint, or nil.
func (s *Service) overlayMember(ctx context.Context, nodeID string) (*api.OverlayMember, error) {
	_, target, err := s.planning.LoadTarget(ctx)
	if err != nil {
		return nil, err
	}
	if target == nil || target.LastOverlayAddress == "" {
		return nil, nil // the fleet has no overlay
	}
	if n := blueprint.FindNode(target, nodeID); n != nil {
		return n.Overlay, nil
	}
	return nil, nil
}
