package agent

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api/resource"
)

// confirmTimeout returns the period within which d must be confirmed when it replaces before, or
// zero. A change of the network always has one, including its removal.
func confirmTimeout(d, before *resource.Declaration) time.Duration {
	if d.ChangesNetwork(before) {
		return cmp.Or(d.ConfirmTimeout(), resource.NetworkConfirm)
	}
	return d.ConfirmTimeout()
}

// unappliedNetwork returns the reason if the pending declaration changes the network and the apply r
// did not complete that change, even if the network was failing before. A confirmation would prove
// nothing then, and a later apply could cut the node off for good.
func (h PersistedState) unappliedNetwork(r resource.Report) (resource.Line, bool) {
	if !h.Declaration.ChangesNetwork(h.PendingConfirm.Before) {
		return resource.Line{}, false
	}
	for _, l := range r.Lines {
		if l.Ref == resource.NetworkRef && l.Outcome != resource.OutcomeOK && l.Outcome != resource.OutcomeChanged ||
			l.Ref == resource.DeclarationRef && l.Outcome == resource.OutcomeFailed {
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
