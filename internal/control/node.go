package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/module"
)

func (s session) Nodes(ctx context.Context) ([]api.Node, error) {
	ns, err := s.store.Nodes(ctx)
	for i := range ns {
		s.presence.fillLink(s.now(), &ns[i])
	}
	return ns, err
}

func (s session) Node(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	d, err := s.store.Node(ctx, nodeID)
	if err != nil {
		return d, err
	}
	s.presence.fillLink(s.now(), &d.Node)
	h, err := s.store.NodeHealth(ctx, nodeID)
	d.Health = h.Placements
	return d, err
}

func (s session) TransitionNode(ctx context.Context, nodeID string, e api.Event) (api.Node, error) {
	return s.store.TransitionNode(ctx, s.now(), s.by, nodeID, e)
}

func (s session) RemoveNode(ctx context.Context, nodeID string, r api.RemoveNodeRequest) (api.Node, error) {
	return s.store.RemoveNode(ctx, s.now(), s.by, nodeID, r)
}

func (s session) ExpungeNode(ctx context.Context, nodeID string, x api.ExpungeRequest) (api.NodeDetail, error) {
	return s.store.ExpungeNode(ctx, s.now(), s.by, nodeID, x)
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
	return s.store.SendCommand(ctx, s.now(), s.by, nodeID, kind)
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
	if n, err := s.store.Node(ctx, nodeID); err == nil {
		return n.Title()
	}
	return nodeID
}
