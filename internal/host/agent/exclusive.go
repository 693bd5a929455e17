package agent

import (
	"cmp"
	"slices"

	"muster.internal/api/resource"
)

// An exclusive placement must never run on two nodes at once. While a machine was off, the control
// plane may have declared it dead, and started its exclusive placements elsewhere. Such placements
// therefore start only after the control plane has accepted the node's credential in the current boot.
// Those in Declaration.Unasked do not wait, but the agent still starts them itself, so that a machine that
// learns of its expunge as it boots does not run them.
// Apply enforces this for every caller: it starts only the exclusive placements that
// Declaration.MayStart lists.

const reasonMayBeReplaced = "not started: it must not run twice, and the control plane has not confirmed " +
	"that it still belongs on this machine; to start it anyway: muster-host reconcile --allow-second-copy"

// ToApply returns the saved declaration, or nil if there is none. The argument boot is the kernel's
// current boot ID. Unless the machine is expunged, the result is a copy with Revoked and MayStart filled in.
// MayStart lists all exclusive placements if the control plane has accepted the node's credential during this boot.
func (h PersistedState) ToApply(boot string) *resource.Declaration {
	if h.Declaration == nil || h.CutOff != "" {
		return h.Declaration
	}
	d := *h.Declaration
	d.Revoked = h.Revocations
	d.MayStart = d.Unasked
	if boot != "" && h.MemberBoot == boot {
		d.MayStart = d.Exclusive
	}
	return &d
}

// exclusiveMustWait reports whether the declaration has exclusive placements that must not start yet,
// because the control plane has not accepted the node's credential since the machine booted.
func (n *node) exclusiveMustWait() bool {
	d := n.state.Declaration
	if n.credentialAccepted || d == nil || len(d.Exclusive) == len(d.Unasked) {
		return false
	}
	return n.state.MemberBoot == "" || n.state.MemberBoot != n.Clock.Moment().Boot
}

// declarationToApply returns the saved declaration, with the exclusive placements that may start. Once
// the control plane has accepted the node's credential, the method saves the current boot ID, so that
// those placements may start for the rest of this boot even if the agent restarts.
func (n *node) declarationToApply() *resource.Declaration {
	h, boot := n.state, n.Clock.Moment().Boot
	if n.credentialAccepted && len(h.Declaration.Exclusive) > 0 {
		h.MemberBoot = boot
		n.saveBestEffort(h)
	}
	return n.withPause(h.ToApply(boot))
}

// markCredentialAccepted records that the control plane has accepted the credential, and schedules an
// apply if exclusive placements were waiting for that.
func (n *node) markCredentialAccepted() {
	if n.exclusiveMustWait() && n.trigger == "" {
		n.trigger = triggerReconnect
	}
	n.credentialAccepted = true
}

// startExclusive starts the exclusive placements that are waiting for the control plane to accept the
// node's credential. It has the credential checked at once, because the next long poll may not return
// for a long time.
func (n *node) startExclusive() {
	if n.exclusiveMustWait() && n.state.CutOff == "" && n.Credentials.CheckCredential() == nil {
		n.markCredentialAccepted()
		n.reconcile()
	}
}

// exclusivity reports whether every placement that keeps the workload r running is exclusive, and if
// so, whether any of those placements may start.
func (a *applier) exclusivity(r *resource.Resource) (exclusive, mayStart bool) {
	d := cmp.Or(a.Saved, a.Declaration)
	if len(d.Exclusive) == 0 || !r.KeepsRunning() {
		return false, false
	}
	ref := r.Ref()
	for _, w := range d.Workloads {
		if !slices.Contains(w.Resources, ref) {
			continue
		}
		if !slices.Contains(d.Exclusive, w.ID) {
			return false, false
		}
		exclusive = true
		mayStart = mayStart || slices.Contains(d.MayStart, w.ID)
	}
	return exclusive, mayStart
}

// applyGuarded applies r with applyResource, unless r is a workload that must not run now. That is the
// case if r is declared as stopped, or belongs to exclusive placements that may not start yet.
func (a *applier) applyGuarded(r *resource.Resource) (resource.Line, error) {
	if r.Stopped {
		return a.applyStopped(r)
	}
	exclusive, mayStart := a.exclusivity(r)
	if !exclusive {
		return a.applyResource(r)
	}
	o, known := a.ledger.Get(r.Ref())
	// The agent may change the workload's settings, unless it merely found the workload as declared,
	// or an operator has yet to resolve a conflict about it.
	managed := known && o.Origin != resource.OriginFound && !a.awaitsResolution(r, o)
	if managed {
		if a.Trigger == triggerStart && !o.Halted && a.isDownAfterBoot(r) {
			o.Halted = true // record the stop as the agent's own, so that the next start does not count as repairing drift
			if err := a.record(o); err != nil {
				return resource.Line{}, err
			}
		}
		r = withoutAutostart(r)
	}
	if mayStart {
		return a.applyResource(r)
	}
	if !managed || r.Container == nil || o.Applied[resource.FieldRestart] == neverRestart {
		return unknownLine(reasonMayBeReplaced), nil
	}
	// The container has a restart policy, so its runtime may have started it at boot. Stop it in the
	// way that is used when a dependency has failed, with the agent's service as the dependency.
	line, err := a.haltDependent(r, agentService)
	if line.Outcome == resource.OutcomeUnknown {
		line.Reason = reasonMayBeReplaced
	}
	return line, err
}

// isDownAfterBoot reports whether the workload r is not running, and a reboot can explain that. A
// failed container counts too, because a power cut leaves a container in the same state as a crash.
func (a *applier) isDownAfterBoot(r *resource.Resource) bool {
	current, err := a.machine.Read(r.Ref())
	if err != nil {
		return false
	}
	return !isRunning(current) && (current[resource.FieldFailure] == "" || r.Container != nil)
}

// neverRestart is the restart policy of a container that only the agent starts.
const neverRestart = "no"

// withoutAutostart returns a copy of the workload r that neither systemd nor the container runtime
// starts at boot, which would be before the agent has checked its credential. A container keeps a
// restart policy that its module has set explicitly.
func withoutAutostart(r *resource.Resource) *resource.Resource {
	manual := *r
	switch {
	case r.Service != nil:
		manual.Service = new(*r.Service)
		manual.Service.Enabled = new(false)
	case r.Container != nil:
		manual.Container = new(*r.Container)
		manual.Container.Restart = cmp.Or(r.Container.Restart, neverRestart)
	}
	return &manual
}
