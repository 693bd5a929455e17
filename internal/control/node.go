package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

func (s session) Nodes(ctx context.Context, f api.NodeFilter) (api.Page[api.Node], error) {
	page, err := s.store.ListNodes(ctx, f)
	for i := range page.Items {
		s.presence.fillLink(s.now(), &page.Items[i])
	}
	if err != nil || !f.WithStatus {
		return page, err
	}
	health, err := s.FleetHealth(ctx)
	for i, n := range page.Items {
		if status, ok := health.Nodes[n.ID]; ok {
			page.Items[i].Status = &status
		}
	}
	return page, err
}

func (s session) Node(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	d, err := s.store.LoadNode(ctx, nodeID)
	if err != nil {
		return d, err
	}
	s.presence.fillLink(s.now(), &d.Node)
	if o, err := s.store.PendingReboot(ctx, nodeID); err != nil {
		return d, err
	} else if o != nil && findCommand(d, o.Kind) == nil {
		d.Commands = append(d.Commands, *o)
	}
	if d.Erasure, err = s.machineErasure(ctx, d.Node); err != nil {
		return d, err
	}
	if d.ExpungeSteps, err = s.expungeSteps(ctx, &d); err != nil {
		return d, err
	}
	if err := s.addQuorum(ctx, &d); err != nil {
		return d, err
	}
	if d.Overlay, err = s.overlayMember(ctx, d.ID); err != nil {
		return d, err
	}
	if d.LocalBoot, err = s.localBoot(ctx, d.Node); err != nil {
		return d, err
	}
	if d.Load, err = s.store.NodeLoad(ctx, nodeID); err != nil {
		return d, err
	}
	d.Load = s.presence.newerLoad(nodeID, d.Load)
	_, target, err := s.store.LoadTarget(ctx)
	if err != nil {
		return d, err
	}
	d.LeftBehind, d.Stopped = blueprint.LeftOn(target, nodeID), stoppedPlacements(blueprint.FindNode(target, nodeID))
	if d.HandOvers, err = s.handOvers(ctx, func(h api.HandOverStatus) bool { return h.Node == nodeID }); err != nil {
		return d, err
	}
	h, err := s.store.LoadHealth(ctx, nodeID)
	d.Health = h.Placements
	return d, err
}

// stoppedPlacements returns api.NodeDetail.Stopped for n, which may be nil.
func stoppedPlacements(n *api.BlueprintNode) (ids []string) {
	for i := 0; n != nil && i < len(n.Placements); i++ {
		if p := &n.Placements[i]; p.Paused && p.Ready {
			ids = append(ids, p.ID)
		}
	}
	return ids
}

func (s session) TransitionNode(ctx context.Context, nodeID string, e api.Event) (api.Node, error) {
	return s.store.TransitionNode(ctx, s.now(), s.by, nodeID, e)
}

func (s session) DrainNode(ctx context.Context, nodeID string, o api.Override) (api.Node, error) {
	return s.store.DrainNode(ctx, s.now(), s.by, nodeID, o)
}

func (s session) RebootNodes(ctx context.Context, r api.RebootRequest) (api.Rollout, error) {
	if err := s.checkRebootImages(ctx, r.NodeIDs, r.Image); err != nil {
		return api.Rollout{}, err
	}
	return s.store.StartReboots(ctx, s.now(), s.by, r)
}

// checkRebootImages returns a conflict if one of the nodes has no agent because of its
// image, or would have none after booting its assigned image. image may be empty.
func (s session) checkRebootImages(ctx context.Context, nodeIDs []string, image string) error {
	for _, id := range nodeIDs {
		n, err := s.Node(ctx, id)
		if err != nil {
			return err
		}
		if image == "" {
			n.Link = nil // being connected proves nothing about the next boot
		}
		if err := checkNodeImage(n, "reboot"); err != nil {
			return err
		}
	}
	return s.checkCanBoot(ctx, nodeIDs, image, true)
}

func (s session) ForceReboot(ctx context.Context, r api.ForceRebootRequest) (impact api.RebootImpact, err error) {
	if len(r.NodeIDs) == 0 {
		return impact, api.Invalid("node_ids", "name at least one node")
	}
	for _, id := range r.NodeIDs {
		n, err := s.Node(ctx, id)
		if err != nil {
			return impact, err
		}
		if err := checkNodeImage(n, "send a command to"); err != nil {
			return impact, err
		}
	}
	if err := s.checkCanBoot(ctx, r.NodeIDs, "", false); err != nil {
		return impact, err
	}
	in, _, err := s.readInput(ctx, true) // a fleet without modules can have quorums
	if err != nil {
		return impact, err
	}
	impact.Impacts = append(planner.RebootImpacts(in, r.NodeIDs), planner.QuorumImpacts(in, r.NodeIDs)...)
	return impact, s.store.QueueForcedReboots(ctx, s.now(), s.by, r, impact)
}

func findCommand(n api.NodeDetail, kind api.CommandKind) *api.NodeCommand {
	for i := range n.Commands {
		if n.Commands[i].Kind == kind {
			return &n.Commands[i]
		}
	}
	return nil
}

func (s session) RemoveNode(ctx context.Context, nodeID string, r api.RemoveNodeRequest) (api.Node, error) {
	if err := s.checkMayErase(ctx, r.Erase); err != nil {
		return api.Node{}, err
	}
	return s.store.RemoveNode(ctx, s.now(), s.by, nodeID, r)
}

func (s session) ExpungeNode(ctx context.Context, nodeID string, x api.ExpungeRequest) (api.NodeDetail, error) {
	if err := s.checkMayErase(ctx, x.Erase); err != nil {
		return api.NodeDetail{}, err
	}
	guarded, err := s.guardLoss(ctx, []string{nodeID}, nil, x.AbandonData)
	if err != nil {
		return api.NodeDetail{}, err
	}
	d, err := s.store.SaveExpunge(guarded, s.now(), s.by, nodeID, x)
	if err == nil {
		d.Erasure, err = s.machineErasure(ctx, d.Node)
	}
	if err == nil {
		d.ExpungeSteps, err = s.expungeSteps(ctx, &d)
	}
	if err == nil {
		err = s.addQuorum(ctx, &d)
	}
	return d, err
}

func (s session) AcknowledgeForeign(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	return s.store.AcknowledgeForeign(ctx, s.now(), s.by, nodeID)
}

func (s session) LabelNode(ctx context.Context, nodeID string, c api.LabelChange) (api.Node, error) {
	return s.store.LabelNode(ctx, s.now(), s.by, nodeID, c)
}

func (s session) LabelNodes(ctx context.Context, c api.BulkLabelChange) ([]api.Node, error) {
	return s.store.LabelNodes(ctx, s.now(), s.by, c)
}

func (s session) SetReservoir(ctx context.Context, nodeID string, r module.Capacity) (api.Node, error) {
	return s.store.SetReservoir(ctx, s.now(), s.by, nodeID, r)
}

func (s session) RenameNode(ctx context.Context, nodeID string, r api.RenameRequest) (api.Node, error) {
	return s.store.RenameNode(ctx, s.now(), s.by, nodeID, r)
}

func (s session) NoteNode(ctx context.Context, nodeID string, n api.Note) (api.Node, error) {
	return s.store.NoteNode(ctx, s.now(), s.by, nodeID, n)
}

func (s session) SendCommand(ctx context.Context, nodeID string, kind api.CommandKind) (api.NodeCommand, error) {
	node, err := s.Node(ctx, nodeID)
	if err != nil {
		return api.NodeCommand{}, err
	}
	if err := checkNodeImage(node, "send a command to"); err != nil {
		return api.NodeCommand{}, err
	}
	if kind != api.CommandReboot && kind != api.CommandRebootDrained {
		return s.store.EnqueueCommand(ctx, s.now(), s.by, nodeID, kind)
	}
	if o := findCommand(node, kind); o != nil {
		return *o, nil
	}
	if kind == api.CommandReboot {
		_, err = s.ForceReboot(ctx, api.ForceRebootRequest{NodeIDs: []string{nodeID}})
		if impacts := api.ImpactsOf(err); len(impacts) > 0 { // a command has no field to confirm them
			err = api.Problemf(api.CodeConflict, "cannot reboot node %s at once: %s; send the command %s, or confirm the impact in POST /v1/forced-reboots", node.Title(), impacts[0], api.CommandRebootDrained)
		}
	} else {
		_, err = s.RebootNodes(ctx, api.RebootRequest{NodeIDs: []string{nodeID}})
	}
	return api.NodeCommand{Kind: kind, RequestedAt: s.now(), RequestedBy: s.by.String()}, err
}

// checkNodeImage returns a conflict if the node's image has no agent that could
// carry out the operation.
func checkNodeImage(n api.NodeDetail, operation string) error {
	reason := n.ImageProblem()
	if reason == "" {
		return nil
	}
	p := api.Problemf(api.CodeConflict, "cannot %s node %s: %s", operation, n.Title(), reason)
	p.State = string(n.State)
	return p
}

// nodeTitle returns a node's display name for error messages.
func (s session) nodeTitle(ctx context.Context, nodeID string) string {
	if n, err := s.store.LoadNode(ctx, nodeID); err == nil {
		return n.Title()
	}
	return nodeID
}
