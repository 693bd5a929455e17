package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// Plan previews the planner's next steps, optionally assuming a hypothetical change.
func (s session) Plan(ctx context.Context, w api.WhatIf) (api.PlanPreview, error) {
	var d api.PlanPreview
	// The module is rendered with the nodes' hidden values, which its errors would quote. It is
	// also compared with the stored one, which would confirm a guess of a hidden part.
	if w.AddModule != nil {
		if err := s.by.Require(api.ActPlanChange, "preview a module, which can read the nodes' hidden values"); err != nil {
			return d, err
		}
	}
	in, undelivered, err := s.previewInput(ctx, w)
	if err != nil {
		return d, err
	}
	target, _, err := s.store.Target(ctx)
	if err != nil {
		return d, err
	}
	d = planner.Preview(in)
	d.Report.Refused = append(d.Report.Refused, planner.DescribeOwnConflicts(in)...)
	if w.AddModule != nil || w.RemoveModule != "" || w.Force {
		before, _, err := s.previewInput(ctx, api.WhatIf{})
		if err != nil {
			return d, err
		}
		d.Impacts = planner.Impacts(&before, &in)
		if w.Force { // like a reboot, it may interrupt all of the node's placements at once
			d.Impacts = append(d.Impacts, planner.RebootImpacts(before, []string{w.Node})...)
		}
	}
	if w.Event == lifecycle.Expunge && w.Disk == "" {
		d.Impacts = append(d.Impacts, planner.ExpungeImpacts(in, w.Node)...)
	}
	d.Last, d.DeliveryFailures = s.planning.lastRun(), undelivered
	if !target.Planning {
		d.Stopped = target.SetBy + ": " + target.Reason
	}
	return d, nil
}

// previewInput returns the planner input for the current fleet with the hypothetical
// change w applied. It also returns the target blueprint's declarations that could not
// be published.
func (c *Control) previewInput(ctx context.Context, w api.WhatIf) (in planner.Input, undelivered []api.DeliveryFailure, err error) {
	if in, undelivered, err = c.readInput(ctx, w != (api.WhatIf{})); err == nil {
		err = planner.Assume(&in, w)
	}
	return in, undelivered, err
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
