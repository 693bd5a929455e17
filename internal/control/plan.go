package control

import (
	"context"
	"errors"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// Plan previews the planner's next steps, optionally assuming a hypothetical change.
func (s session) Plan(ctx context.Context, w api.WhatIf) (api.PlanPreview, error) {
	var d api.PlanPreview
	// The module is rendered with the nodes' hidden values, which its errors would quote. It is
	// also compared with the stored one, which would confirm a guess of a hidden part.
	if len(w.AddModules) > 0 {
		if err := s.by.Require(api.ActPlanChange, "preview a module, which can read the nodes' hidden values"); err != nil {
			return d, err
		}
	}
	in, undelivered, err := s.readInput(ctx, !w.IsZero())
	if err != nil {
		return d, err
	}
	target, _, err := s.store.Target(ctx)
	if err != nil {
		return d, err
	}
	if d, err = planner.PreviewChange(in, w); err != nil {
		return d, err
	}
	if w.Event == lifecycle.Quiesce || w.Event == api.WhatIfReboot || w.Event == api.WhatIfCutPower {
		if err := s.addBootOutlooks(ctx, d.Impact.Nodes, w.Image); err != nil {
			return d, err
		}
	}
	d.Last, d.DeliveryFailures = s.planning.lastRun(), undelivered
	if !target.Planning {
		d.Stopped = target.SetBy + ": " + target.Reason
		if !w.IsZero() {
			d.Impact.Blocked = append(d.Impact.Blocked, "planning is paused, so the planner changes nothing until you run muster blueprint enable")
		}
	}
	return d, nil
}

// guardLoss sends a request that treats nodes or disks as lost. It refuses it if one that still works
// has the last copy of a module's data, unless abandon names that module.
func (c *Control) guardLoss(ctx context.Context, nodeIDs, diskIDs, abandon []string, request func(context.Context) error) error {
	in, _, err := c.readInput(ctx, false)
	if err != nil {
		return err
	}
	impacts := slices.DeleteFunc(planner.LossImpacts(in, nodeIDs, diskIDs), func(i api.Impact) bool { return !i.AbandonsData })
	if !slices.ContainsFunc(impacts, func(i api.Impact) bool { return !slices.Contains(abandon, i.Module) }) {
		return request(ctx)
	}
	if err := request(api.WithDryRun(ctx)); !errors.Is(err, api.ErrDryRun) { // no confirmation would help
		return err
	}
	p := api.Unconfirmed(impacts)
	p.Detail = strings.Replace(p.Detail, `"confirm"`, `"abandon_data"`, 1)
	return p
}

// readInput returns the planner input for the current fleet. If planning has never been
// used, it has nodes only if allNodes is set.
func (c *Control) readInput(ctx context.Context, allNodes bool) (in planner.Input, undelivered []api.DeliveryFailure, err error) {
	p := c.planning
	p.pass.Lock()
	defer p.pass.Unlock()
	read := p.reader.Read
	if allNodes {
		read = p.reader.ReadAll
	}
	state, err := read(ctx, c.now())
	if err != nil {
		return in, nil, err
	}
	for i := range state.Nodes {
		if u := state.Nodes[i].DeliveryFailure; u != nil && state.Nodes[i].State != api.NodeDecommissioned {
			undelivered = append(undelivered, *u)
		}
	}
	if !p.refreshLinks(&state) {
		p.idleVersion = 0 // the next planning pass has not seen these connection states
	}
	return p.buildInput(state), undelivered, nil
}
