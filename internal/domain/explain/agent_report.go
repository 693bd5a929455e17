package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// maxReportItems limits how many entries of an agent's report are shown, because the agent controls their number.
const maxReportItems = 10

// Reverts says which changes an agent has reverted and why, or returns "".
func Reverts(all []resource.Revert) string {
	texts := make([]string, len(all))
	for i, r := range all {
		texts[i] = r.String()
	}
	texts = slices.Compact(texts)
	if more := len(texts) - maxReportItems; more > 0 {
		texts = append(texts[:maxReportItems], fmt.Sprintf("and %d more", more))
	}
	return strings.Join(texts, "; ")
}

// Reverted explains that the agent has reverted what an operator declared directly on a node. The
// argument reason is the cause that the agent reported, and may be empty.
func Reverted(node, reason string) string {
	reason = cmp.Or(reason, "it failed or was not confirmed in time")
	return fmt.Sprintf("the declaration was reverted because %s; the previous one is in effect; to try again: muster %s",
		reason, resource.RetryCommand(node))
}

// Remedies returns advice, with a command, for each problem in a node's report that needs an operator: a
// change that the agent has reverted and will not retry by itself, a pause, or a resource that the agent
// cannot remove or stop.
func Remedies(node string, r resource.Report) (all []string) {
	if slices.ContainsFunc(r.Reverts, resource.Revert.IsStanding) {
		all = append(all, "to try again: muster "+resource.RetryCommand(node))
	}
	if slices.ContainsFunc(r.Lines, func(l resource.Line) bool { return l.Paused }) {
		all = append(all, "its configuration is paused; to end that: muster machine config resume "+node)
	}
	for _, l := range r.Lines {
		if l.CanGiveUp && len(all) < maxReportItems {
			all = append(all, fmt.Sprintf("the agent cannot confirm that %s is removed or stopped (%s); "+
				"if that cannot be repaired, give it up: muster %s",
				l.Ref, l.Reason, resource.GiveUpCommand(node, l.Ref)))
		}
	}
	return all
}

// GiveUpWarning is the warning for an operator who tells an agent to stop managing a resource that it
// cannot remove or stop.
const GiveUpWarning = "it stays on the machine as it is, and counts as stopped or removed without evidence. " +
	"If it must not run twice, its replacement starts, and two copies can destroy its data: make sure that it does not run"
