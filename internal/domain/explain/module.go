package explain

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
)

// ModuleInput holds the facts about a module.
type ModuleInput struct {
	Name           string
	DesiredVersion int64 // 0 if it has none
	Status         api.ModuleStatus
	Placements     []api.PlacementRecord // with their status
	Blueprint      *api.Blueprint        // the current target blueprint, or nil

	Target     api.BlueprintTarget
	Preview    api.PlanReport       // report of a plan preview made now
	Last       *api.PlanRun         // the last real planning run, or nil
	LastChange *api.ExplainedChange // the most recent change to the module, or nil
}

// maxExplainedPlacements bounds the explanation of a module that runs on every node of a large fleet.
const maxExplainedPlacements = 50

// Module explains a module and its placements. Placements that are not healthy are listed first.
func Module(in ModuleInput) api.Explanation {
	x := api.Explanation{Kind: api.SubjectModule, ID: in.Name, Title: in.Name, LastChange: in.LastChange}
	x.Status = append([]string{in.summary()}, in.describePlacements()...)
	if !in.Target.Planning {
		x.Status = append(x.Status, describePausedPlanning(in.Target))
	}
	x.SuggestedActions = in.explainUnknownNodes()
	x.Next, x.Waits, x.Refused, x.Notes = planLines(in.Preview, in.Last, func(l api.PlanLine) bool { return l.Module == in.Name })
	shown := map[string]bool{}
	for _, p := range in.Placements {
		shown[p.ID] = p.Status != nil && p.Status.Reason != ""
	}
	omitRepeatedErrors(&x, shown)
	return x
}

// explainUnknownNodes suggests "muster machine explain" for the first few nodes on which a placement's
// health is unknown, because unknown health points to a problem of the node, and not of the module.
func (in *ModuleInput) explainUnknownNodes() (actions []api.SuggestedAction) {
	const maxNodes = 3
	for _, p := range in.Placements {
		if p.Status == nil || p.Status.Health != api.HealthUnknown {
			continue
		}
		a := api.SuggestedAction{Command: "muster machine explain " + cmp.Or(p.NodeName, p.NodeID),
			Effect: "says why it does not report, and what you can do"}
		if len(actions) < maxNodes && !slices.Contains(actions, a) {
			actions = append(actions, a)
		}
	}
	return actions
}

func (in *ModuleInput) summary() string {
	if in.DesiredVersion == 0 {
		return fmt.Sprintf("module %s has no desired version, so it gets no placements; "+
			"to deploy one: muster module use %[1]s VERSION", in.Name)
	}
	s := in.Status
	text := fmt.Sprintf("module %s has %d of %s healthy, and %d verified with the desired version %d",
		in.Name, s.Healthy, api.Count(s.Desired, "placement"), s.Updated, in.DesiredVersion)
	if s.Rollout != "" && s.Rollout != api.RolloutCompleted {
		text += fmt.Sprintf("; its rollout is %s (muster rollout status %s)", s.Rollout, in.Name)
	}
	return text
}

// describePlacements returns a line for each of the module's placements, up to maxExplainedPlacements, and
// mentions a pending restart.
func (in *ModuleInput) describePlacements() (lines []string) {
	rank := func(p api.PlacementRecord) int {
		if p.Status != nil && p.Status.Health == api.Healthy {
			return 1
		}
		return 0
	}
	// Shorter names come first, so that web-2 precedes web-10.
	all := slices.SortedStableFunc(slices.Values(in.Placements), func(p, q api.PlacementRecord) int {
		return cmp.Or(cmp.Compare(rank(p), rank(q)), cmp.Compare(len(p.Name), len(q.Name)), cmp.Compare(p.Name, q.Name))
	})
	for _, p := range all[:min(len(all), maxExplainedPlacements)] {
		state := string(p.State)
		if s := p.Status; s != nil && s.Health != "" {
			state = string(s.Health)
			if s.Health != api.Healthy && s.Reason != "" {
				state += ": " + s.Reason
			}
		}
		lines = append(lines, fmt.Sprintf("%s on %s has version %d and is %s",
			api.PlacementName(cmp.Or(p.Name, p.ID), p.Module, p.NodeID), cmp.Or(p.NodeName, p.NodeID), p.Version, state))
	}
	if more := len(all) - len(lines); more > 0 {
		lines = append(lines, fmt.Sprintf("it has %d more; see muster module placements %s", more, in.Name))
	}
	if waiting := waitingRestarts(in.Blueprint, in.Name); waiting > 0 {
		lines = append(lines, fmt.Sprintf("a requested restart has yet to reach %s; to cancel that: muster module restart %s --cancel",
			api.Count(waiting, "placement"), in.Name))
	}
	return lines
}

// waitingRestarts counts the placements of a module whose requested restart has not begun. b may be nil.
func waitingRestarts(b *api.Blueprint, module string) (count int) {
	if b == nil {
		return 0
	}
	for _, n := range b.Nodes {
		for _, p := range n.Placements {
			if p.Module == module && p.RestartRequested && !p.HasEnded() {
				count++
			}
		}
	}
	return count
}

func describePausedPlanning(t api.BlueprintTarget) string {
	return fmt.Sprintf("planning was paused by %s: %s; "+
		"no further changes are made until it is resumed (muster admin blueprint enable)", t.SetBy, t.Reason)
}

// planLines returns the lines of a planner's report for which isRelevant is true, by section. They come from
// the preview, supplemented by the waits and refusals of the last real planning run, which may be nil. What
// the preview lists as done has not happened yet, and so becomes the result next.
func planLines(preview api.PlanReport, last *api.PlanRun, isRelevant func(api.PlanLine) bool) (next, waits, refused, notes []api.PlanLine) {
	if last != nil {
		preview.Waits = slices.Concat(preview.Waits, LinesExcept(last.Report.Waits, preview.Waits))
		preview.Refused = slices.Concat(preview.Refused, LinesExcept(last.Report.Refused, preview.Refused))
	}
	return Lines(preview.Done, isRelevant), Lines(preview.Waits, isRelevant), Lines(preview.Refused, isRelevant), Lines(preview.Notes, isRelevant)
}

// omitRepeatedErrors removes from x what repeats the errors in its status lines. shown is true for the IDs of the
// placements whose error is there.
func omitRepeatedErrors(x *api.Explanation, shown map[string]bool) {
	isRepeat := func(l api.PlanLine) bool {
		return shown[l.Placement] && l.Reason == api.PlanUnhealthy && l.Attention == ""
	}
	x.Waits, x.Notes = slices.DeleteFunc(x.Waits, isRepeat), slices.DeleteFunc(x.Notes, isRepeat)
	if !slices.Contains(slices.Collect(maps.Values(shown)), true) {
		return
	}
	for i, halt := range x.Refused {
		if halt.Reason != api.PlanRolloutHalted || halt.Need == "" {
			continue
		}
		x.Refused[i].Text = halt.Need
		if x.LastChange != nil { // if the halt was the last change, the refusal begins with the same words
			change := *x.LastChange
			change.Lines = slices.DeleteFunc(slices.Clone(change.Lines), func(l api.PlanLine) bool { return strings.HasPrefix(halt.Text, l.Text) })
			x.LastChange = &change
		}
	}
}
