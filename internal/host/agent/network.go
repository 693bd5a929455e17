package agent

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api/resource"
)

// confirmTimeout returns how long the agent has to reach the control plane after replacing the
// declaration before with d, or zero if d needs no confirmation. Any change to the network resource
// needs one, and so does its removal.
func confirmTimeout(d, before *resource.Declaration) time.Duration {
	if d.ChangesNetwork(before) {
		return cmp.Or(d.ConfirmTimeout(), resource.NetworkConfirm)
	}
	return d.ConfirmTimeout()
}

// unappliedNetwork reports whether the unconfirmed declaration changes the network and the apply r did
// not complete that change. If so, it also returns a line with the reason. Such a change must be
// reverted even if the network was failing before: reaching the control plane now would not test the
// change, and a later apply could disconnect the node with no revert pending.
func (h PersistedState) unappliedNetwork(r resource.Report) (resource.Line, bool) {
	if !h.Declaration.ChangesNetwork(h.PendingConfirm.Before) {
		return resource.Line{}, false
	}
	for _, l := range r.Lines {
		networkFailed := l.Ref == resource.NetworkRef && !isAsDeclared(l.Outcome)
		wholeApplyFailed := l.Ref == resource.DeclarationRef && l.Outcome == resource.OutcomeFailed
		if networkFailed || wholeApplyFailed {
			return resource.Line{Ref: resource.NetworkRef, Reason: l.Reason}, true
		}
	}
	return resource.Line{}, false
}

// withNetworkFirst returns d with its network at the front. Until the network is up, any resource that
// downloads something would fail, and only after its timeout.
func withNetworkFirst(d *resource.Declaration) *resource.Declaration {
	i := slices.IndexFunc(d.Resources, func(r resource.Resource) bool { return r.Network != nil })
	if i <= 0 {
		return d
	}
	sorted := *d
	sorted.Resources = slices.Concat(d.Resources[i:i+1], d.Resources[:i], d.Resources[i+1:])
	return &sorted
}
