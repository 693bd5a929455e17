package explain

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// RolloutChange describes what a rollout changes, such as "version 1 to 2".
func RolloutChange(r api.Rollout) string {
	switch {
	case r.Patch != nil && r.Image.Name != "":
		return r.Patch.Describe() + ", or image " + r.Image.Name
	case r.Patch != nil:
		return r.Patch.Describe()
	case r.Image.Name != "":
		return "image " + r.Image.Name
	case r.Kind == api.RolloutOwn:
		return "own resources of " + r.Own.Node
	case r.Kind == api.RolloutReboot && r.RollbackOf != "":
		return "back to the previous images"
	case r.Kind == api.RolloutInputs && r.RollbackOf != "":
		return "back to the earlier " + api.DescribeInputs(r.Inputs)
	case r.Kind == api.RolloutInputs:
		return api.DescribeInputs(r.Inputs)
	case r.Kind != api.RolloutModule:
		return string(r.Kind)
	case r.RollbackOf != "" || r.From.Version == r.To.Version && r.To.Secrets == nil:
		return fmt.Sprintf("back to version %d", r.To.Version)
	case r.From.Version == 0:
		return fmt.Sprintf("version %d", r.To.Version)
	case r.From.Version == r.To.Version:
		return fmt.Sprintf("secrets of version %d", r.To.Version)
	case len(r.Inputs) > 0:
		return fmt.Sprintf("version %d to %d, with %s", r.From.Version, r.To.Version, api.DescribeInputs(r.Inputs))
	}
	return fmt.Sprintf("version %d to %d", r.From.Version, r.To.Version)
}

// UnlabeledNodes returns a warning if some nodes lack the label, such as rack, by which the disruption budget
// groups nodes into failure domains. Otherwise it returns "".
func UnlabeledNodes(nodes []api.Node, label string) string {
	total, unlabeled := 0, 0
	for _, n := range nodes {
		if n.State == api.NodeDecommissioned {
			continue
		}
		total++
		if n.Labels[label] == "" {
			unlabeled++
		}
	}
	const effect = "a node without it is drained or rebooted only while no other is"
	switch unlabeled {
	case total:
		return fmt.Sprintf("no node has the label %s; %s", label, effect)
	case 0:
		return ""
	}
	return fmt.Sprintf("the label %s is missing on %d of %d nodes; %s", label, unlabeled, total, effect)
}

// PatchOutcome describes what a patch rollout does or did on a node, such as "3 updates; reboot: REASON".
// It is empty until the node has completed the first step of the patch, api.OrderPrepare.
func PatchOutcome(n api.RolloutNode) string {
	p := n.Patch
	switch {
	case n.Image.Name != "":
		return "image " + n.Image.Name
	case p.Sources == "": // the node has not completed api.OrderPrepare
		return ""
	}
	parts := []string{api.Count(p.Updates, "update")}
	if p.DeclinedReboot != "" {
		parts = append(parts, "reboot declined: "+p.DeclinedReboot)
	}
	if p.Reboot != "" {
		parts = append(parts, "reboot: "+p.Reboot)
	}
	if p.Skipped != "" {
		parts = append(parts, "skipped: "+p.Skipped)
	}
	return strings.Join(parts, "; ")
}

// CheckNotes returns one line for each thing that the nodes' checks have left unchecked, with the nodes to which it
// applies. A fault needs no line, because it is the reason why its node has failed.
func CheckNotes(nodes []api.RolloutNode) (lines []string) {
	titles := map[string][]string{}
	for _, n := range nodes {
		for _, r := range n.Check.Requirements {
			r.Faults = nil
			for _, note := range display.RequirementNotes(api.Requirements{r}) {
				titles[note] = append(titles[note], n.Title)
			}
		}
	}
	for _, note := range slices.Sorted(maps.Keys(titles)) {
		lines = append(lines, api.JoinNames(titles[note])+": "+note)
	}
	return lines
}
