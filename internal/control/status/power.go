package status

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/status"
)

// readPower returns the power state that each confirmed BMC last reported, by api.MachinePower.ID.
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

// applyPower marks a connected node as disconnected if its BMC has seen the machine powered off
// since the agent last polled. It then also marks the health of the node's placements as unknown, in the
// given slice.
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

// addChoices adds, at the start of a disconnected node's explanation, the machine's status and what an
// operator can do about it.
func (s *Service) addChoices(ctx context.Context, x *api.Explanation, n api.Node) error {
	isLinked := n.Link != nil && n.Link.Linked
	if isLinked || n.State == api.NodeDecommissioned {
		// Return before calling MachineView, which needs a costly snapshot of the fleet. A CLI command
		// with --wait requests the explanation over and over.
		return nil
	}
	m, err := s.MachineView(ctx, n.ID)
	if api.IsCode(err, api.CodeNotFound) {
		return nil // the node's machine has just been deleted
	}
	if err != nil {
		return err
	}
	if m.Status == api.StatusDisconnected {
		x.Status = append([]string{"machine " + m.Name + " is " + m.StatusText()}, x.Status...)
		choices := explain.DisconnectedChoices(m.MachineView, status.Argument(&m.MachineView, m.Name))
		x.SuggestedActions = append(choices, x.SuggestedActions...)
	}
	return nil
}
