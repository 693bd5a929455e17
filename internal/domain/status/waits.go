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

// findTurns returns the step of each node that a rollout of reboots or patches has yet to finish with.
func (f *Fleet) findTurns() map[string]api.RebootStep {
	turns := map[string]api.RebootStep{}
	for i := 0; f.Target != nil && i < len(f.Target.Rollouts); i++ {
		r := &f.Target.Rollouts[i]
		for k := 0; !r.State.Ended() && k < len(r.Nodes); k++ {
			if n := &r.Nodes[k]; !n.Step.Finished() {
				turns[n.ID] = n.Step
			}
		}
	}
	return turns
}

// turnOf returns the step of a wait's node if a rollout may have reported the wait, and otherwise "".
// A rollout can wait days for a maintenance window, so it must not hide what else waits.
func (f *fleetFacts) turnOf(line api.PlanLine) api.RebootStep {
	if line.Module != "" || line.Disk != "" {
		return ""
	}
	return f.turns[line.Node]
}

// longWaits returns the first long wait of each node and of each request, and under "" those that concern
// no node. It leaves out what a rollout, a hand-over or the deadline of a placement's phase reports.
func (f *fleetFacts) longWaits() map[string][]api.PlanLine {
	rollouts := map[string]bool{} // by module
	for _, r := range f.Rollouts {
		rollouts[r.Module] = r.Module != ""
	}
	all := map[string][]api.PlanLine{}
	for i, line := range slices.Concat(f.Waits, f.Notes) {
		health := f.Health.Placements[line.Placement]
		isTimed := func(p api.BlueprintPlacement) bool { return p.ID == line.Placement && p.Progress != nil }
		isSameRequest := func(other api.PlanLine) bool { return f.requestExit(other) == f.requestExit(line) }
		switch {
		case line.Since.IsZero() || f.AsOf.Sub(line.Since) < work.LongWait || line.Attention != "" || rollouts[line.Module]:
		case f.turnOf(line) != "":
		case i >= len(f.Waits) && health.Health != api.HealthStarting && health.Health != api.HealthUnknown: // only that note is a wait
		case health.HandOver != "" || slices.ContainsFunc(f.placements[line.Node], isTimed):
		case f.awaitsRelease[line.Node] && line.Placement == "": // the node waits for that release
		case line.Node == "" || !slices.ContainsFunc(all[line.Node], isSameRequest):
			all[line.Node] = append(all[line.Node], line)
		}
	}
	return all
}

// findPlacement returns the placement that a line is about, or a zero one.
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

// requestExit returns the exit of a wait that belongs to an operator's request for a disk or a placement.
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

// moduleExit returns the exit of a module's wait, and is zero for any other.
func (f *Fleet) moduleExit(line api.PlanLine) work.Exit {
	switch {
	case line.Module == "":
		return work.Exit{}
	case f.awaitsPlacement(line) && !f.hasPlacements(line.Module):
		return work.ModuleExit(line.Module)
	}
	return work.VersionExit(line.Module)
}

// fleetExit returns the exit of a wait that concerns no node. It is never zero.
func (f *Fleet) fleetExit(line api.PlanLine) work.Exit {
	collectsDNSChanges := work.Exit{Purpose: "that ends by itself; to follow it", Command: "rollout plan"}
	return cmp.Or(f.moduleExit(line), collectsDNSChanges)
}

// hasPlacements is isPlaced, but also counts the placements that are stopped.
func (f *Fleet) hasPlacements(module string) bool {
	return f.Target != nil && slices.ContainsFunc(f.Target.Nodes, func(n api.BlueprintNode) bool {
		return slices.ContainsFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.Module == module && !p.HasEnded() })
	})
}

// nodeExit returns the exit of a wait on node n that belongs to no request. It is never zero.
func (f *Fleet) nodeExit(line api.PlanLine, n *api.Node, name string) work.Exit {
	if f.awaitsPlacement(line) && n.Policy == api.PolicyNoProvision {
		return work.CordonExit(name)
	}
	return cmp.Or(f.moduleExit(line), work.NodeExit(n, name), work.NewNodeExit(name))
}

// addLongWait lists a wait that has passed its deadline. Whatever it waits for goes on waiting.
func (f *Fleet) addLongWait(l *itemList, about subject, line api.PlanLine, exit work.Exit) {
	command := "rollout plan"
	if line.Node != "" {
		command = "machine explain " + line.Node
	}
	l.add(api.AttentionPlanWaiting, about, "has been waiting since "+line.Since.UTC().Format(time.DateTime)+" UTC: "+line.Text+exit.Suffix(), command)
}

// explainingKinds lists the items about a node that are the likely cause of its other waits.
var explainingKinds = []api.AttentionKind{
	api.AttentionNodeDisconnected, api.AttentionApplyFailed, api.AttentionDeliveryFailed, api.AttentionPlacementUnhealthy,
	api.AttentionSetupFailed, api.AttentionQuorumWaiting, api.AttentionDiskMissing, api.AttentionDiskFailing,
}

// checkWaits lists what a node has been waiting for, each with the command that ends the wait.
func (f *fleetFacts) checkWaits(l *itemList, n *api.Node, v *api.MachineView) {
	name := argumentOr(v, n.Hostname, n.ID)
	node := newSubject("node "+name, api.RefNode, n.ID)
	explained := slices.ContainsFunc(*l, func(i api.AttentionItem) bool { return slices.Contains(explainingKinds, i.Kind) })
	draining := f.checkDrain(l, n, node, name)
	hidesOthers := explained || draining || n.State == api.NodeQuiesced
	for _, line := range f.long[n.ID] {
		if exit := f.requestExit(line); exit != (work.Exit{}) {
			f.addLongWait(l, f.subjectOf(line), line, exit)
		} else if !hidesOthers {
			f.addLongWait(l, f.subjectOf(line), line, f.nodeExit(line, n, name))
		}
	}
	for _, c := range f.OverdueCommands[n.ID] {
		_, awaitsRollout := f.turns[n.ID]
		awaitsRollout = awaitsRollout && (c.Kind == api.CommandRebootDrained || c.Kind == api.CommandPatchDrained)
		if awaitsRollout || draining && c.Kind == api.CommandRetire {
			continue
		}
		line := api.PlanLine{Node: n.ID, Since: c.RequestedAt, Text: "its agent was asked to " + c.Kind.Describe()}
		f.addLongWait(l, node, line, work.CommandExit(c, name, v.BMC != ""))
	}
}

// checkDrain lists the wait of a node's drain or removal, and reports whether there is one.
func (f *fleetFacts) checkDrain(l *itemList, n *api.Node, node subject, name string) bool {
	draining := n.Policy == api.PolicyQuiesce && n.State != api.NodeQuiesced
	removing := n.Policy == api.PolicyGracefulRemove && !f.awaitsRelease[n.ID]
	if !draining && !removing {
		return false
	}
	facts, line, exit := f.Nodes[n.ID], f.waits[n.ID], work.NodeExit(n, name)
	if line.Text == "" && len(facts.Claims) > 0 { // the planner does not run without modules, nor report the claims on disks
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

// OverduePlacements returns the placements whose phase has outlasted its deadline, by name.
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
