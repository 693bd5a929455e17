package audit

import (
	"slices"

	"muster.internal/api"
)

// policyActions maps each action by which an operator sets a node's policy to the resulting policy.
var policyActions = map[string]api.NodePolicy{
	"resume":          api.PolicyInService,
	"no_provision":    api.PolicyNoProvision,
	"quiesce":         api.PolicyQuiesce,
	"keep_drained":    api.PolicyQuiesce,
	"graceful_remove": api.PolicyGracefulRemove,
}

// IsOutOfService reports whether a machine is a live node that is cordoned, drained or being removed.
func IsOutOfService(m api.MachineView) bool {
	policies := []api.NodePolicy{api.PolicyNoProvision, api.PolicyQuiesce, api.PolicyGracefulRemove}
	return m.NodeState != api.NodeDecommissioned && slices.Contains(policies, m.NodePolicy)
}

// PolicyChange returns the history row that says who gave a node its current policy, and why. history
// must be ordered newest first. The result is nil if no row explains the policy, which happens, for
// example, when a rollout has drained the node.
func PolicyChange(history []api.HistoryEntry, policy api.NodePolicy) *api.HistoryEntry {
	i := slices.IndexFunc(history, func(e api.HistoryEntry) bool { return policyActions[e.Action] != "" })
	if i < 0 || policyActions[history[i].Action] != policy {
		return nil
	}
	return &history[i]
}
