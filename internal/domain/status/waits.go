package status

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// longWait is how long the planner may wait for something before a person is told, unless the
// wait has a deadline of its own.
const longWait = 10 * time.Minute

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

// longWaits returns the first long wait of each node, and under "" those that concern no node. It
// leaves out what a rollout, a hand-over or the deadline of a placement's phase reports.
func (f *fleetFacts) longWaits() map[string][]api.PlanLine {
	rollouts := map[string]bool{} // by module
	for _, r := range f.Rollouts {
		rollouts[r.Module] = r.Module != ""
	}
	all := map[string][]api.PlanLine{}
	for i, line := range slices.Concat(f.Waits, f.Notes) {
		health := f.Health.Placements[line.Placement]
		isTimed := func(p api.BlueprintPlacement) bool { return p.ID == line.Placement && p.Progress != nil }
		switch {
		case line.Since.IsZero() || f.AsOf.Sub(line.Since) < longWait || line.Attention != "" || rollouts[line.Module]:
		case f.turnOf(line) != "":
		case i >= len(f.Waits) && health.Health != api.HealthStarting && health.Health != api.HealthUnknown: // only that note is a wait
		case health.HandOver != "" || slices.ContainsFunc(f.placements[line.Node], isTimed):
		case f.awaitsRelease[line.Node] && line.Placement == "": // the node waits for that release
		case line.Node == "" || all[line.Node] == nil:
			all[line.Node] = append(all[line.Node], line)
		}
	}
	return all
}

func (f *Fleet) addLongWaits(l *itemList, lines []api.PlanLine) {
	for _, line := range lines {
		command := "rollout plan"
		if line.Node != "" {
			command = "machine explain " + line.Node
		}
		l.add(api.AttentionPlanWaiting, f.subjectOf(line), "has been waiting since "+line.Since.UTC().Format(time.DateTime)+" UTC: "+line.Text, command)
	}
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
