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

// confirmScope returns the resources whose failure reverts the pending declaration. If it is
// empty, any does.
func (h PersistedState) confirmScope() []resource.Ref {
	d, pending := h.Declaration, h.PendingConfirm
	if pending == nil || !d.ChangesNetwork(pending.Before) || d.Confirm != "" && len(d.ConfirmScope) == 0 {
		return d.ConfirmScope
	}
	return append(slices.Clone(d.ConfirmScope), resource.NetworkRef)
}
