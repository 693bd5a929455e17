package status

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/work"
)

// findTurns returns, by node ID, the step of each node that an active reboot or patch rollout has not finished with.
func (f *Fleet) findTurns() map[string]api.RebootStep {
	turns := map[string]api.RebootStep{}
	if f.Target == nil {
		return turns
	}
	for i := range f.Target.Rollouts {
		r := &f.Target.Rollouts[i]
		if r.State.Ended() {
			continue
		}
		for k := range r.Nodes {
			if n := &r.Nodes[k]; !n.Step.Finished() {
				turns[n.ID] = n.Step
			}
		}
	}
	return turns
}

// turnOf returns the rollout step of the node that a wait is about, if the wait may belong to a reboot rollout, and
// otherwise "". A wait about a module or a disk never does. It must not be hidden behind the rollout, which can
// wait for days for a maintenance window.
func (f *fleetFacts) turnOf(line api.PlanLine) api.RebootStep {
	if line.Module != "" || line.Disk != "" {
		return ""
	}
	return f.turns[line.Node]
}

// findLongWaits returns, by node ID, the planner's waits that have lasted for work.LongWait and that nothing else
// reports. A node gets only its first wait for each of an operator's requests, and its first wait that belongs to
// no request. The waits that concern no node are under the key "".
func (f *fleetFacts) findLongWaits() map[string][]api.PlanLine {
	rollouts := map[string]bool{} // the modules that have an active rollout
	for _, r := range f.Rollouts {
		rollouts[r.Module] = r.Module != ""
	}
	all := map[string][]api.PlanLine{}
	for i, line := range slices.Concat(f.Waits, f.Notes) {
		health := f.Health.Placements[line.Placement]
		isTimed := func(p api.BlueprintPlacement) bool { return p.ID == line.Placement && p.Progress != nil }
		isSameRequest := func(other api.PlanLine) bool { return f.requestExit(other) == f.requestExit(line) }
		isNote := i >= len(f.Waits)
		switch {
		case line.Since.IsZero(), f.AsOf.Sub(line.Since) < work.LongWait:
		// The wait is not long yet.
		case line.Attention != "", rollouts[line.Module], f.turnOf(line) != "":
		// The wait has an item of its own, or a rollout reports it.
		case isNote && health.Health != api.HealthStarting && health.Health != api.HealthUnknown:
		// A note counts as a wait only if its placement is starting or of unknown health.
		case health.HandOver != "" || slices.ContainsFunc(f.placements[line.Node], isTimed):
		// A hand-over, or the deadline of the placement's phase, reports the wait.
		case f.awaitsRelease[line.Node] && line.Placement == "":
			// The node waits for an operator to give up data, which has an item of its own.
		case line.Node == "" || !slices.ContainsFunc(all[line.Node], isSameRequest):
			all[line.Node] = append(all[line.Node], line)
		}
	}
	return all
}

// findPlacement returns the placement that a line of the plan's report is about, or an empty placement.
func (f *Fleet) findPlacement(line api.PlanLine) *api.BlueprintPlacement {
	if n := blueprint.FindNode(f.Target, line.Node); n != nil {
		for i := range n.Placements {
			if n.Placements[i].ID == line.Placement {
				return &n.Placements[i]
			}
		}
	}
	return new(api.BlueprintPlacement)
}

// requestExit returns the command that ends a wait, if the wait belongs to an operator's request for a disk or a
// placement. Otherwise it returns the zero Exit.
func (f *Fleet) requestExit(line api.PlanLine) work.Exit {
	disks := f.Nodes[line.Node].Disks
	for i := range disks {
		if exit := work.DiskExit(&disks[i]); disks[i].ID == line.Disk && exit != (work.Exit{}) {
			return exit
		}
	}
	return work.RequestExit(f.findPlacement(line))
}

// awaitsPlacement reports whether a wait is for a placement that does not exist yet.
func (f *Fleet) awaitsPlacement(line api.PlanLine) bool {
	_, desired := f.Health.Modules[line.Module]
	return desired && line.Placement == ""
}

// moduleExit returns the command that ends a wait about a module, or the zero Exit if the wait names no module.
func (f *Fleet) moduleExit(line api.PlanLine) work.Exit {
	switch {
	case line.Module == "":
		return work.Exit{}
	case f.awaitsPlacement(line) && !f.hasPlacements(line.Module):
		return work.ModuleExit(line.Module)
	}
	return work.VersionExit(line.Module)
}

// fleetExit returns the command for a wait that concerns no node. The result is never zero.
func (f *Fleet) fleetExit(line api.PlanLine) work.Exit {
	// A wait that names neither a node nor a module is the planner's batching of DNS changes.
	endsByItself := work.Exit{Purpose: "that ends by itself; to follow it", Command: "rollout plan"}
	return cmp.Or(f.moduleExit(line), endsByItself)
}

// hasPlacements reports whether a module has a placement that has not ended. Unlike isPlaced, it also counts
// placements that are stopped or have not started yet.
func (f *Fleet) hasPlacements(module string) bool {
	return f.Target != nil && slices.ContainsFunc(f.Target.Nodes, func(n api.BlueprintNode) bool {
		return slices.ContainsFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.Module == module && !p.HasEnded() })
	})
}

// nodeExit returns the command that ends a wait on node n, for a wait that belongs to no request for a disk or a
// placement. name selects the node in the command. The result is never zero.
func (f *Fleet) nodeExit(line api.PlanLine, n *api.Node, name string) work.Exit {
	if f.awaitsPlacement(line) && n.Policy == api.PolicyNoProvision {
		return work.CordonExit(name)
	}
	return cmp.Or(f.moduleExit(line), work.NodeExit(n, name), work.NewNodeExit(name))
}

// addLongWait adds an item for a wait that has lasted too long, with the command that ends it. The item only
// informs the operator, and the wait continues.
func (f *Fleet) addLongWait(l *itemList, about subject, line api.PlanLine, exit work.Exit) {
	command := "rollout plan"
	if line.Node != "" {
		command = "machine explain " + line.Node
	}
	l.add(api.AttentionPlanWaiting, about,
		"has been waiting since "+line.Since.UTC().Format(time.DateTime)+" UTC: "+line.Text+exit.Suffix(), command)
}

// explainingKinds lists the kinds of items that, if a node has one, are the likely cause of the node's waits.
var explainingKinds = []api.AttentionKind{
	api.AttentionNodeDisconnected, api.AttentionApplyFailed, api.AttentionDeliveryFailed, api.AttentionPlacementUnhealthy,
	api.AttentionSetupFailed, api.AttentionQuorumWaiting, api.AttentionDiskMissing, api.AttentionDiskFailing,
}

// checkWaits adds items for a node's drain, its long waits and its overdue commands, each with the command that ends
// the wait. l must already hold the node's other items.
func (f *fleetFacts) checkWaits(l *itemList, n *api.Node, v *api.MachineView) {
	name := argumentOr(v, n.Hostname, n.ID)
	node := newSubject("node "+name, api.RefNode, n.ID)
	explained := slices.ContainsFunc(*l, func(i api.AttentionItem) bool { return slices.Contains(explainingKinds, i.Kind) })
	draining := f.checkDrain(l, n, node, name)
	// The waits of operators' requests are always shown. Other waits are shown only if nothing explains them.
	hidesOthers := explained || draining || n.State == api.NodeQuiesced
	for _, line := range f.longWaits[n.ID] {
		if exit := f.requestExit(line); exit != (work.Exit{}) {
			f.addLongWait(l, f.subjectOf(line), line, exit)
		} else if !hidesOthers {
			f.addLongWait(l, f.subjectOf(line), line, f.nodeExit(line, n, name))
		}
	}
	for _, c := range f.OverdueCommands[n.ID] {
		_, awaitsRollout := f.turns[n.ID]
		awaitsRollout = awaitsRollout && (c.Kind == api.CommandRebootDrained || c.Kind == api.CommandPatchDrained)
		// The rollout, or the item for the node's removal, already reports such a command.
		if awaitsRollout || draining && c.Kind == api.CommandRetire {
			continue
		}
		line := api.PlanLine{Node: n.ID, Since: c.RequestedAt, Text: "its agent was asked to " + c.Kind.Describe()}
		f.addLongWait(l, node, line, work.CommandExit(c, name, v.BMC != ""))
	}
}

// checkDrain adds an item if a node's drain or removal is waiting for something, and reports whether it did.
func (f *fleetFacts) checkDrain(l *itemList, n *api.Node, node subject, name string) bool {
	draining := n.Policy == api.PolicyQuiesce && n.State != api.NodeQuiesced
	removing := n.Policy == api.PolicyGracefulRemove && !f.awaitsRelease[n.ID]
	if !draining && !removing {
		return false
	}
	facts := f.Nodes[n.ID]
	line := f.waits[n.ID]
	exit := work.NodeExit(n, name)
	if line.Text == "" && len(facts.Claims) > 0 {
		// A workload claim may be the cause although the plan does not say so. The planner does not run in a
		// fleet without modules, and does not report the claims on disks.
		line.Text = strings.Join(facts.Claims, ", ") + " still needs it"
	}
	if line.Text == "" {
		return false
	}
	isLong := !line.Since.IsZero() && f.AsOf.Sub(line.Since) >= work.LongWait
	if isLong && f.turns[n.ID] == "" { // a rollout has its own deadline
		f.addLongWait(l, node, line, exit)
	} else {
		l.add(api.AttentionDrainWaiting, node, line.Text+exit.Suffix(), "machine explain "+name)
	}
	return true
}

// OverduePlacements returns the placements whose phase has outlasted its deadline, sorted by name.
func (s *Snapshot) OverduePlacements() (all []*api.BlueprintPlacement) {
	for _, placements := range s.facts.placements {
		for i := range placements {
			if p := &placements[i]; p.Progress != nil && p.Progress.Overdue != "" {
				all = append(all, p)
			}
		}
	}
	slices.SortFunc(all, func(a, b *api.BlueprintPlacement) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), strings.Compare(a.ID, b.ID))
	})
	return all
}
