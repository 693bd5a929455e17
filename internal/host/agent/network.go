package agent

import (
	"cmp"
	"time"

	"muster.internal/api/resource"
)

// confirmTimeout returns how long the agent has to reach the control plane after it has replaced the
// previous declaration (before) with d. If it does not succeed in time, it reverts the change. The
// result is zero if d needs no such confirmation. Changing or removing the network resource always does.
func confirmTimeout(d, before *resource.Declaration) time.Duration {
	if d.ChangesNetwork(before) {
		return cmp.Or(d.ConfirmTimeout(), resource.NetworkConfirm)
	}
	return d.ConfirmTimeout()
}

// unappliedNetwork reports whether the declaration that awaits confirmation changes the network, and the
// report r of its apply shows that the change was not completed. If so, it also returns a report line
// with the reason. Such a change must be reverted even if the network resource was failing before.
// Otherwise reaching the control plane would confirm an untested change, and a later apply could
// complete the change and disconnect the node with no revert pending.
func (h PersistedState) unappliedNetwork(r resource.Report) (resource.Line, bool) {
	if !h.Declaration.ChangesNetwork(h.PendingConfirm.Before) {
		return resource.Line{}, false
	}
	for _, l := range r.Lines {
		networkFailed := l.Ref == resource.NetworkRef && !isAsDeclared(l.Outcome) && !l.InProgress
		wholeApplyFailed := l.Ref == resource.DeclarationRef && l.Outcome == resource.OutcomeFailed
		if networkFailed || wholeApplyFailed {
			return resource.Line{Ref: resource.NetworkRef, Reason: l.Reason}, true
		}
	}
	return resource.Line{}, false
}
