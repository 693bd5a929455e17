package agent

import (
	"slices"

	"muster.internal/api/resource"
)

// A machine that was off may have been fenced, and its exclusive placements replaced. They
// therefore start only after the control plane has accepted the node's credential in this boot.

const reasonMayBeReplaced = "not started: it must not run twice, and since this machine booted, the control plane has not confirmed that it is still a node"

// mayBeReplaced reports whether the declaration has exclusive placements that must not start yet.
func (n *node) mayBeReplaced() bool {
	d := n.state.Declaration
	if n.credentialAccepted || d == nil || len(d.Exclusive) == 0 {
		return false
	}
	return n.state.MemberBoot == "" || n.state.MemberBoot != n.link.Moment().Boot
}

// declarationToApply returns the saved declaration, marked if its exclusive placements must
// wait. Otherwise it records that they may run for the rest of this boot.
func (n *node) declarationToApply() *resource.Declaration {
	h := n.state
	if n.mayBeReplaced() {
		d := *h.Declaration
		d.MayBeReplaced = true
		return &d
	}
	if len(h.Declaration.Exclusive) > 0 {
		h.MemberBoot = n.link.Moment().Boot
		n.saveBestEffort(h)
	}
	return h.Declaration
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

// isExclusive reports whether only exclusive placements keep r running.
func (a *applier) isExclusive(r *resource.Resource) (exclusive bool) {
	if len(a.Declaration.Exclusive) == 0 || !r.IsWorkload() {
		return false
	}
	ref := r.Ref()
	for _, w := range a.Declaration.Workloads {
		if slices.Contains(w.Resources, ref) {
			if exclusive = slices.Contains(a.Declaration.Exclusive, w.ID); !exclusive {
				return false
			}
		}
	}
	return exclusive
}

// applyExclusive is applyResource for a workload of an exclusive placement. The agent starts
// such a service itself, because systemd would start it at boot, before the credential is checked.
func (a *applier) applyExclusive(r *resource.Resource, dirs map[string]resource.Ref) (resource.Line, error) {
	o, known := a.ledger.Get(r.Ref())
	started := known && startedByAgent(o)
	if started && a.Trigger == triggerStart && !o.Halted {
		current, err := a.machine.Read(o.Ref)
		o.Halted = err == nil && current[resource.FieldRunning] != resource.Yes && current[resource.FieldFailure] == ""
		if o.Halted {
			if err := a.record(o); err != nil { // so that starting it is not mistaken for reverting drift
				return resource.Line{}, err
			}
		}
	}
	if a.Declaration.MayBeReplaced {
		if !started || r.Container == nil {
			return unknownLine(reasonMayBeReplaced), nil
		}
		line, err := a.haltDependent(r, agentService) // its runtime may have started it
		if line.Outcome == resource.OutcomeUnknown {
			line.Reason = reasonMayBeReplaced
		}
		return line, err
	}
	if started && r.Service != nil {
		disabled, service := *r, *r.Service
		disabled.Service, service.Enabled = &service, new(bool)
		r = &disabled
	}
	return a.applyResource(r, dirs)
}
