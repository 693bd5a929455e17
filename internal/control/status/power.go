package status

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/status"
)

// readPower returns the last readings of all confirmed BMCs, by api.MachinePower.ID.
func (s *Service) readPower(ctx context.Context) (map[string]api.MachinePower, error) {
	all := map[string]api.MachinePower{}
	for p, err := range api.Each(ctx, s.power.PowerStates, api.PowerFilter{Paging: api.Paging{Limit: api.MaxPageSize}}) {
		if err != nil {
			return nil, err
		}
		all[p.ID] = p
	}
	return all, nil
}

// applyPower shows a node as disconnected, and its health results as unknown, once its BMC has seen it off.
func (s *Service) applyPower(ctx context.Context, n *api.Node, health []api.PlacementHealth) error {
	if n.Link == nil || !n.Link.Linked {
		return nil
	}
	p, err := s.power.KnownPower(ctx, n.ServerUUID)
	if err != nil {
		return err
	}
	if !n.ApplyPower(p) {
		return nil
	}
	for i, h := range health {
		health[i] = api.PlacementHealth{ID: h.ID, Since: h.Since, Unknown: api.WhyHealthIsUnknown(n.Link, nil)}
	}
	return nil
}

// addChoices puts the status of a disconnected node, and what an operator can do about it, first in its explanation.
func (s *Service) addChoices(ctx context.Context, x *api.Explanation, n api.Node) error {
	isLinked := n.Link != nil && n.Link.Linked
	if isLinked || n.State == api.NodeDecommissioned {
		return nil // waits ask for explanations often, and need not pay for a snapshot
	}
	m, err := s.MachineView(ctx, n.ID)
	if api.IsCode(err, api.CodeNotFound) {
		return nil // its machine has just been forgotten
	}
	if err != nil {
		return err
	}
	if m.Status == api.StatusDisconnected {
		x.Status = append([]string{"machine " + m.Name + " is " + m.StatusText()}, x.Status...)
		x.SuggestedActions = append(explain.DisconnectedChoices(m.MachineView, status.Argument(&m.MachineView, m.Name)), x.SuggestedActions...)
	}
	return nil
}
