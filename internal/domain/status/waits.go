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

// findTurns returns the nodes that an active reboot or patch rollout has yet to finish. It maps the ID of each to the
// step that the node has reached in the rollout.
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

// turnOf takes a line of the plan's report that says what the planner is waiting for. If the line's node is in an
// active reboot rollout, it returns the node's step, and callers leave it to the rollout to report the wait.
// Otherwise it returns "". It also returns "" for a line about a module or a disk. Such a wait is not caused by the
// rollout, and must not stay unreported while the rollout waits, possibly for days, for a maintenance window.
func (f *fleetFacts) turnOf(line api.PlanLine) api.RebootStep {
	if line.Module != "" || line.Disk != "" {
		return ""
	}
	return f.turns[line.Node]
}

// findLongWaits returns, by node ID, the lines of the plan's report in which the planner has been waiting for at
// least work.LongWait, and that no other part of the fleet status reports. For each node, it keeps only the first
// line about each operator's request (such as a disk's removal), and the first line that is about no request. The
// lines that concern no node are under the key "".
func (f *fleetFacts) findLongWaits() map[string][]api.PlanLine {
	rollouts := map[string]bool{} // the modules that have an active rollout
	for _, r := range f.Rollouts {
		if r.Module != "" && !r.Automatic {
			rollouts[r.Module] = true
		}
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
		// The status already lists the line as needing attention, or a rollout reports it.
		case isNote && health.Health != api.HealthStarting && health.Health != api.HealthUnknown:
		// A note counts as a wait only if its placement is starting or of unknown health.
		case health.HandOver != "" || slices.ContainsFunc(f.placements[line.Node], isTimed):
		// The placement is running its module's evacuate or forget command, or is in a phase that has a deadline.
		// Delays in either are reported separately.
		case f.awaitsRelease[line.Node] && line.Placement == "":
			// The node waits for an operator to give up data, which the status lists separately.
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

// requestExit returns the command with which an operator can end the wait that the given line describes, if the
// planner is waiting to carry out an operator's request about a disk or a placement. Otherwise it returns the zero
// Exit.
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

// describeRefusal returns the message of the item for a refusal in the plan's report, with its remedy.
func (f *Fleet) describeRefusal(line api.PlanLine) string {
	message := cmp.Or(line.Need, line.Text)
	hasRemedy := line.Need != ""
	if !f.awaitsPlacement(line) || hasRemedy && f.hasPlacements(line.Module) {
		return message
	}
	return message + f.moduleExit(line).Suffix()
}

// fleetExit returns the command to suggest to an operator for a wait of the planner that concerns no node. The
// result is never the zero Exit.
func (f *Fleet) fleetExit(line api.PlanLine) work.Exit {
	// If the line names neither a node nor a module, the planner is waiting to collect DNS changes into one batch.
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

// nodeExit returns the command with which an operator can end a wait of the planner on node n. It is for the waits
// that requestExit has no command for. The command refers to the node by the given name. The result is never the
// zero Exit.
func (f *Fleet) nodeExit(line api.PlanLine, n *api.Node, name string) work.Exit {
	if f.awaitsPlacement(line) && n.Policy == api.PolicyNoProvision {
		return work.CordonExit(name)
	}
	return cmp.Or(f.moduleExit(line), work.NodeExit(n, name), work.NewNodeExit(name))
}

// addLongWait adds an attention item to l for a wait of the planner that has lasted too long. The item suggests the
// command in the argument exit as a way to end the wait. It only informs the operator, and the wait continues.
func (f *Fleet) addLongWait(l *itemList, about subject, line api.PlanLine, exit work.Exit) {
	command := "rollout plan"
	if line.Node != "" {
		command = "machine explain " + line.Node
	}
	l.add(api.AttentionPlanWaiting, about,
		"has been waiting since "+line.Since.UTC().Format(time.DateTime)+" UTC: "+line.Text+exit.Suffix(), command)
}

// explainingKinds lists the kinds of attention items that describe a likely reason why the planner is waiting for a
// node.
var explainingKinds = []api.AttentionKind{
	api.AttentionNodeDisconnected, api.AttentionApplyFailed, api.AttentionDeliveryFailed, api.AttentionPlacementUnhealthy,
	api.AttentionSetupFailed, api.AttentionQuorumWaiting, api.AttentionDiskMissing, api.AttentionDiskFailing,
}

// checkWaits adds attention items for what is stuck on a node: its drain, the planner's long waits, and commands that
// its agent has not carried out in time. Each item says how to end the wait. l must already hold the node's other
// items, because they may explain the waits.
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
		if work.IsFailedInstallation(c) {
			l.add(api.AttentionPlanWaiting, node, work.DescribeFailedInstallation(c, name), "machine logs "+name)
			continue
		}
		_, awaitsRollout := f.turns[n.ID]
		awaitsRollout = awaitsRollout && c.Kind.NeedsDrain()
		// The rollout, or the item for the node's removal, already reports such a command.
		if awaitsRollout || draining && c.Kind == api.CommandRetire {
			continue
		}
		if c.Unstoppable && f.AsOf.Sub(c.RequestedAt) < work.LongWait { // its rollout has ended
			if n.Policy == api.PolicyQuiesce {
				l.add(api.AttentionDrainWaiting, node, "it stays drained for now: "+c.DescribeUnstoppable(name), "machine explain "+name)
			}
			continue
		}
		line := api.PlanLine{Node: n.ID, Since: c.RequestedAt, Text: work.DescribeCommand(c)}
		f.addLongWait(l, node, line, work.CommandExit(c, name, n.Link == nil || !n.Link.Linked, v.BMC != ""))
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
		// The drain may be waiting for a claim (another scheduler's statement that it still needs the node or a
		// disk) although the plan does not say so. The planner does not run in a fleet without modules, and does
		// not report the claims on disks.
		line.Text = strings.Join(facts.Claims, ", ") + " still needs it"
	}
	if line.Text == "" {
		return false
	}
	isLong := !line.Since.IsZero() && f.AsOf.Sub(line.Since) >= work.LongWait
	// f.turns lists the nodes that a reboot rollout is working on. The drain of such a node is not reported
	// as overdue here, because the rollout applies a deadline of its own.
	if isLong && f.turns[n.ID] == "" {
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
