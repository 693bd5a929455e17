package audit

import (
	"slices"

	"muster.internal/api"
)

// policyActions are the actions by which an operator sets a node's policy, with that policy.
var policyActions = map[string]api.NodePolicy{
	"resume": api.PolicyInService, "no_provision": api.PolicyNoProvision, "quiesce": api.PolicyQuiesce,
	"keep_drained": api.PolicyQuiesce, "graceful_remove": api.PolicyGracefulRemove,
}

// IsOutOfService reports whether a machine is a live node that is cordoned, drained or being removed.
func IsOutOfService(m api.MachineView) bool {
	policies := []api.NodePolicy{api.PolicyNoProvision, api.PolicyQuiesce, api.PolicyGracefulRemove}
	return m.NodeState != api.NodeDecommissioned && slices.Contains(policies, m.NodePolicy)
}

// PolicyChange returns the row of a history, newest first, that says who gave a node its policy and why. It
// returns nil if there is none, as when a rollout has drained the node.
func PolicyChange(history []api.HistoryEntry, policy api.NodePolicy) *api.HistoryEntry {
	i := slices.IndexFunc(history, func(e api.HistoryEntry) bool { return policyActions[e.Action] != "" })
	if i < 0 || policyActions[history[i].Action] != policy {
		return nil
	}
	return &history[i]
}
