package planning

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// Plan previews the planner's next steps.
func (s *Service) Plan(ctx context.Context) (api.PlanPreview, error) {
	d, err := s.Preview(ctx, planner.WhatIf{})
	return d.PlanPreview, err
}

// Preview returns the steps that the planner would take after the change w, and the change's impact. It
// adds the warnings that need more than the planner's input, such as which secrets an expunged node knows.
func (s *Service) Preview(ctx context.Context, w planner.WhatIf) (d planner.ChangePreview, err error) {
	in, undelivered, err := s.ReadInput(ctx, !w.IsZero())
	if err != nil {
		return d, err
	}
	target, _, err := s.LoadTarget(ctx)
	if err != nil {
		return d, err
	}
	if d, err = planner.PreviewChange(in, w); err != nil {
		return d, err
	}

	switch w.Event {
	case lifecycle.Quiesce, planner.WhatIfReboot, planner.WhatIfCutPower, planner.WhatIfUnserve:
		if err := s.netboot.AddBootOutlooks(ctx, d.Impact.Nodes, w); err != nil {
			return d, err
		}
	}
	if w.Event == planner.WhatIfReboot {
		if err := s.addTurnEffects(ctx, &d.Impact, w); err != nil {
			return d, err
		}
	}
	targeted := d.Impact.Nodes
	if len(w.Nodes) == 0 {
		// The change affects these nodes only through a disk or a secret, so the warnings below, which are
		// about whole nodes, do not apply.
		targeted = nil
	}
	if w.Event == lifecycle.Expunge {
		if err := s.addPowerOffs(ctx, targeted); err != nil {
			return d, err
		}
	}
	if w.Event == lifecycle.Expunge || w.Event == lifecycle.Disable {
		if err := s.addExposures(ctx, targeted, w.Event); err != nil {
			return d, err
		}
	}
	if err := s.addHardwareWarnings(ctx, targeted, in, w.Event); err != nil {
		return d, err
	}

	d.Last, d.DeliveryFailures = s.LastRun(), undelivered
	if !target.Planning {
		d.Stopped = target.SetBy + ": " + target.Reason
		const paused = "planning is paused, so the planner changes nothing until you run muster admin blueprint enable"
		if w.NeedsPlanner() {
			d.Impact.Blocked = append(d.Impact.Blocked, paused)
		} else {
			d.Impact.Afterwards = append(d.Impact.Afterwards, paused)
		}
	}
	if w.NeedsPlanner() {
		recovery, err := s.History.Current(ctx)
		if err != nil {
			return d, err
		}
		if recovery.Active {
			d.Impact.Blocked = append(d.Impact.Blocked,
				"the control plane is in recovery mode, so the planner changes nothing until an admin resumes; see muster admin recovery show")
		}
	}
	return d, nil
}

// addHardwareWarnings warns of each node whose burn-in the event e would cancel, and of each node that e
// would return to service although it has a critical hardware fault.
func (s *Service) addHardwareWarnings(ctx context.Context, nodes []api.NodeImpact, in planner.Input, e api.Event) error {
	switch e {
	case "", lifecycle.Quiesce, planner.WhatIfUnserve, planner.WhatIfRevoke:
		return nil
	}
	burning, err := db.Load(ctx, s.Read, "reading open burn-ins", func(r *db.ReadTx) (map[string]bool, error) {
		return db.Map[string, bool](r, burningNodesQuery)
	})
	if err != nil {
		return err
	}
	faulty := map[string]bool{}
	for i := range in.Nodes {
		faulty[in.Nodes[i].ID] = !in.Nodes[i].FaultySince.IsZero()
	}
	for i := range nodes {
		n := &nodes[i]
		if burning[n.ID] {
			n.Other = append(n.Other, "its burn-in has not ended; this cancels it")
		}
		if faulty[n.ID] && e == lifecycle.Resume {
			n.Other = append(n.Other,
				"has a critical condition (see muster machine conditions); what the drain stopped starts again")
		}
	}
	return nil
}

var burningNodesQuery = db.Define("burn-ins/of-nodes", `SELECT node_id, TRUE FROM burn_ins WHERE deadline >= 0`)

// addExposures warns, for each node that the event e expunges or disables, of the master key and the secrets that
// the node knows. They must be changed after an expunge. A disabled machine may be trusted again.
func (s *Service) addExposures(ctx context.Context, nodes []api.NodeImpact, e api.Event) error {
	when := "afterwards"
	if e == lifecycle.Disable {
		when = "if it was compromised"
	}
	holders, err := s.KeyHolders(ctx)
	if err != nil {
		return err
	}
	for i := range nodes {
		n := &nodes[i]
		if slices.ContainsFunc(holders, func(h store.KeyHolder) bool { return h.NodeID == n.ID && h.Holds() }) {
			n.Other = append(n.Other, "may know the master key, which you must rotate "+when)
		}
		known, err := s.KnownSecrets(ctx, n.ID, false)
		if err != nil {
			return err
		}
		if len(known) > 0 {
			n.Other = append(n.Other, "knows secrets that you must change "+when+": "+api.JoinList(known))
		}
	}
	return nil
}

// GuardLoss returns the context for a request that treats nodes or disks as lost, such as an expunge. A
// transaction with that context fails if one of those nodes or disks still works and has the last copy of
// a module's data, unless the list abandon names that module.
func (s *Service) GuardLoss(ctx context.Context, nodeIDs, diskIDs, abandon []string) (context.Context, error) {
	seen, _, err := s.ReadInput(ctx, true)
	return store.WithGuard(ctx, func(t *store.Tx) error { return checkLoss(t, seen, nodeIDs, diskIDs, abandon) }), err
}

// ReadInput returns the planner's input for the current fleet, and the failures to deliver declarations
// to nodes. If there is nothing to plan, the input omits the nodes, unless allNodes is set.
func (s *Service) ReadInput(ctx context.Context, allNodes bool) (in planner.Input, undelivered []api.DeliveryFailure, err error) {
	p := s.loop
	p.reading.Lock()
	defer p.reading.Unlock()
	read := p.reader.Read
	if allNodes {
		read = p.reader.ReadAll
	}
	state, err := read(ctx, s.Now())
	if err != nil {
		return in, nil, err
	}
	for i := range state.Nodes {
		if u := state.Nodes[i].DeliveryFailure; u != nil && state.Nodes[i].State != api.NodeDecommissioned {
			undelivered = append(undelivered, *u)
		}
	}
	if !p.refreshLinks(&state) {
		// Agents have connected or disconnected since the last planning pass, so the next pass must not
		// be skipped.
		p.idleVersion = 0
	}
	// Create a new renderer. The planning loop's cached renderer is not safe for concurrent use, and a
	// planning pass may be using it now.
	var renderer *blueprint.Renderer
	if state.Blueprint != nil {
		renderer = blueprint.NewRenderer(state.Blueprint)
	}
	return p.buildInputWith(new(inputMemory), state, renderer), undelivered, nil
}
