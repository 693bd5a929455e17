package agent

import (
	"cmp"
	"slices"

	"muster.internal/api/resource"
)

// A machine that was off may have been fenced, and its exclusive placements replaced. They
// therefore start only after the control plane has accepted the node's credential in this boot.
// Apply starts none of them unless Declaration.MayStart lists it, whoever calls it.

const reasonMayBeReplaced = "not started: it must not run twice, and the control plane has not confirmed " +
	"that it still belongs on this machine; to start it anyway: muster-host reconcile --allow-second-copy"

// ToApply returns the saved declaration, or nil, with the exclusive placements that may start in
// the given boot.
func (h PersistedState) ToApply(boot string) *resource.Declaration {
	if h.Declaration == nil || h.CutOff != "" || boot == "" || h.MemberBoot != boot {
		return h.Declaration
	}
	d := *h.Declaration
	d.MayStart = d.Exclusive
	return &d
}

// mayBeReplaced reports whether the declaration has exclusive placements that must not start yet.
func (n *node) mayBeReplaced() bool {
	d := n.state.Declaration
	if n.credentialAccepted || d == nil || len(d.Exclusive) == 0 {
		return false
	}
	return n.state.MemberBoot == "" || n.state.MemberBoot != n.link.Moment().Boot
}

// declarationToApply returns the saved declaration. If its exclusive placements may run, it
// records that for the rest of this boot.
func (n *node) declarationToApply() *resource.Declaration {
	h, boot := n.state, n.link.Moment().Boot
	if n.credentialAccepted && len(h.Declaration.Exclusive) > 0 {
		h.MemberBoot = boot
		n.saveBestEffort(h)
	}
	return h.ToApply(boot)
}

// markCredentialAccepted records that the control plane has accepted the credential.
func (n *node) markCredentialAccepted() {
	if n.mayBeReplaced() && n.trigger == "" {
		n.trigger = triggerReconnect
	}
	n.credentialAccepted = true
}

// startExclusive checks the credential again and starts the waiting placements, so that they
// need not wait for a long poll to return.
func (n *node) startExclusive() {
	if n.mayBeReplaced() && n.state.CutOff == "" && n.link.CheckCredential() == nil {
		n.markCredentialAccepted()
		n.reconcile()
	}
}

// exclusivity reports whether only exclusive placements keep r running, and whether one of them
// may start.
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
		exclusive, mayStart = true, mayStart || slices.Contains(d.MayStart, w.ID)
	}
	return exclusive, mayStart
}

// applyGuarded is applyResource, except for a workload that is declared as stopped, or is
// exclusive and may not start.
func (a *applier) applyGuarded(r *resource.Resource, dirs map[string]resource.Ref) (resource.Line, error) {
	if r.Stopped {
		return a.applyStopped(r)
	}
	exclusive, mayStart := a.exclusivity(r)
	if !exclusive {
		return a.applyResource(r, dirs)
	}
	o, known := a.ledger.Get(r.Ref())
	managed := known && o.Origin != resource.OriginFound && (!o.Conflict || a.resolution(r, o) == resource.ResolveTake)
	if managed && a.Trigger == triggerStart && !o.Halted {
		current, err := a.machine.Read(o.Ref)
		o.Halted = err == nil && current[resource.FieldRunning] != resource.Yes &&
			(current[resource.FieldFailure] == "" || r.Container != nil) // a power cut ends a container like a crash
		if o.Halted {
			if err := a.record(o); err != nil { // so that starting it is not mistaken for reverting drift
				return resource.Line{}, err
			}
		}
	}
	if managed {
		r = withoutAutostart(r)
	}
	if mayStart {
		return a.applyResource(r, dirs)
	}
	if !managed || r.Container == nil || o.Applied[resource.FieldRestart] == neverRestart {
		return unknownLine(reasonMayBeReplaced), nil
	}
	line, err := a.haltDependent(r, agentService) // its runtime may have started it
	if line.Outcome == resource.OutcomeUnknown {
		line.Reason = reasonMayBeReplaced
	}
	return line, err
}

// neverRestart is the restart policy of a container that only the agent starts.
const neverRestart = "no"

// withoutAutostart returns r such that neither systemd nor the container runtime starts it at boot,
// before the credential is checked. A restart policy that the module has chosen stays.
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

// Supervised returns the placements with a container that the agent must restart, because its
// runtime does not.
func Supervised(d *resource.Declaration) []string {
	return slices.DeleteFunc(slices.Clone(d.MayStart), func(id string) bool {
		return !slices.ContainsFunc(d.WorkloadOf(id), func(ref resource.Ref) bool {
			r := d.Find(ref)
			return r != nil && r.Container != nil && r.Container.Restart == ""
		})
	})
}
