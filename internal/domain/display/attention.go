package display

import (
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
)

// attentionStates gives the state that lists and badges show for the same problem as an attention item of a kind.
var attentionStates = map[api.AttentionKind]string{
	api.AttentionNodeDisconnected:   "disconnected",
	api.AttentionAwaitingApproval:   "awaiting_setup",
	api.AttentionSetupFailed:        "setup_failed",
	api.AttentionConflict:           "conflict",
	api.AttentionPlacementUnhealthy: "unhealthy",
	api.AttentionPlacementFlapping:  "flapping",
	api.AttentionApplyFailed:        "failed",
	api.AttentionErasureFailed:      "failed",
	api.AttentionUnusedDiskFailing:  "failing",
	api.AttentionWebhookFailing:     "failing",
	api.AttentionRolloutPaused:      "paused",
}

// Attention returns the severity in which an attention item is shown, wherever that is. A problem that is also shown
// as a state, such as "disconnected", has the severity of that state, so that it has one color.
func Attention(kind api.AttentionKind) Severity {
	if state, found := attentionStates[kind]; found {
		return SeverityOf(state)
	}
	return SeverityOf(kind.Severity())
}

// causeKinds lists the kinds of items to which api.AttentionItem.CausedBy can refer.
var causeKinds = []api.AttentionKind{api.AttentionNodeDisconnected, api.AttentionRolloutHalted, api.AttentionPlacementUnhealthy}

// OnePerCause returns the items without those that are consequences of another in the list, and totals without them
// either. The argument totals counts the items by kind, and may be nil. A cause takes the place of its most urgent
// consequence. If a module is impaired, the cause says so and becomes critical.
func OnePerCause(items []api.AttentionItem, totals map[string]int) ([]api.AttentionItem, map[string]int) {
	causes := map[api.ObjectRef]int{} // indexes of items
	for i, item := range items {
		if slices.Contains(causeKinds, item.Kind) {
			causes[item.Object] = i
		}
	}
	rootOf := func(i int) int {
		const maxChain = 2 // from a failed apply to its placement, and from there to a rollout
		for range maxChain {
			if cause, isListed := causes[items[i].CausedBy]; isListed {
				i = cause
			}
		}
		return i
	}
	var kept []api.AttentionItem
	position := map[int]int{} // from an index of items to one of kept
	remaining := maps.Clone(totals)
	for i, item := range items {
		root := rootOf(i)
		if _, isKept := position[root]; !isKept {
			position[root] = len(kept)
			kept = append(kept, items[root])
		}
		if root == i {
			continue
		}
		addConsequence(&kept[position[root]], item)
		if remaining != nil {
			remaining[string(item.Kind)]--
		}
	}
	return kept, remaining
}

// addConsequence adds to the item of a cause what it does not say yet about the item of a consequence.
func addConsequence(cause *api.AttentionItem, consequence api.AttentionItem) {
	if consequence.Severity == api.SeverityCritical {
		cause.Severity = api.SeverityCritical
	}
	switch {
	case consequence.Kind == api.AttentionBelowMinimum:
		cause.Message += "; " + consequence.Subject + " is " + consequence.Message
	case consequence.Kind == api.AttentionModuleDown && cause.Kind != api.AttentionNodeDisconnected: // a node names what it took down
		cause.Message += "; " + consequence.Subject + " has no available placement"
	}
}

// OnePerTurn returns the waits of a plan's report with one line for all the nodes that wait for their turn in the same
// rollout for the same reason.
func OnePerTurn(waits []api.PlanLine) (lines []api.PlanLine) {
	type queue struct{ module, rollout, turn string }
	nodes := map[queue]map[string]bool{}
	for _, l := range waits {
		q := queue{l.Module, l.Rollout, l.Turn}
		if nodes[q] == nil {
			nodes[q] = map[string]bool{}
		}
		nodes[q][l.Node] = true
	}
	shown := map[queue]bool{}
	for _, l := range waits {
		q := queue{l.Module, l.Rollout, l.Turn}
		switch {
		case l.Turn == "" || len(nodes[q]) == 1:
			lines = append(lines, l)
		case !shown[q]:
			shown[q] = true
			text := fmt.Sprintf("%d nodes wait for their turn to get the change of %s (%s)", len(nodes[q]), l.Module, l.Turn)
			lines = append(lines, api.PlanLine{Module: l.Module, Rollout: l.Rollout, Turn: l.Turn, Text: text})
		}
	}
	return lines
}
