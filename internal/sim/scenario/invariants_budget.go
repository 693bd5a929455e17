package scenario

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// This file checks the disruption budget against the processes that actually serve. It
// reads the target blueprint only to learn when muster chose to stop something. The checks
// pause while nodes are held, because accepting one is outside the budget.

// detectionTime is how long muster may act in ignorance of a fault, on a fast network.
const detectionTime = 5 * time.Second

// A decision is a change to a placement in the target that its agent has not applied yet.
type decision struct {
	at         time.Time
	generation int64
	// disruptive is set if muster knew that the placement was serving, and no operator
	// had forced the change or removed the module.
	disruptive bool
}

// A drain is an operator's request to quiesce a node.
type drain struct {
	requestedAt time.Time
	decided     bool // the target has stopped the node's placements
	forced      bool
	exempt      bool // the node was disconnected at that time
	done        bool // the node has stopped them
	quiesced    bool // and the control plane has recorded that
}

// A removal is an operator's request to remove a node gracefully. Replicas move off the
// node under their modules' budgets. Stopping anything else takes the node out of service
// until it is decommissioned.
type removal struct {
	decided bool // the target has no placement left on the node
	exempt  bool // the node has been disconnected since, or was quiesced outside the budget
	stopped bool // the node is out of service
}

// injectFault makes a change that muster did not choose, and records which placements it
// stops from serving.
func (m *machine) injectFault(change func()) {
	w := m.w
	serving := slices.DeleteFunc(m.sortedProcesses(), func(p *process) bool { return !p.isServing() })
	change()
	for _, p := range serving {
		if !p.isServing() {
			m.recordFault(p)
		}
	}
	w.invariants.noteActivity(w)
	m.startProbing()
}

// A fault is an interruption of a placement that muster did not choose.
type fault struct {
	module  string
	knownBy time.Time // from then on, muster must not rely on the placement
}

func (m *machine) recordFault(p *process) {
	latency := max(baseLatency, m.w.network.delay) + m.slow
	// Evidence that keeps arriving late lasts three times as long as its four messages took, up to a minute.
	slowEvidence := min(3*(4*latency+planSoon), time.Minute)
	m.w.invariants.faults[p.placement] = fault{p.module, m.w.now.Add(max(detectionTime+3*latency, slowEvidence))}
	p.reported = false
}

// isConnected reports whether the control plane has no reason to doubt the agent.
func (m *machine) isConnected() bool {
	return m.on && !m.isIsolated() && (m.poll != nil || m.w.now.Sub(m.polledAt) < detectionTime)
}

// recordDecisions notes what a new target changes on a node.
func (b *invariants) recordDecisions(w *simulation, target *api.Blueprint, n *api.BlueprintNode) {
	m := w.nodes[n.ID]
	if m == nil || m.nodeID != n.ID {
		return
	}
	stopped := n.State == api.NodeQuiesced
	for i := range n.Placements {
		pl := &n.Placements[i]
		stopped = stopped || pl.IsSuspendedAfterStart()
		generation := max(pl.Since, pl.AsOf)
		if _, pending := m.decisions[pl.ID]; !pending && generation > m.generation {
			d := m.decide(pl.ID, generation)
			d.disruptive = d.disruptive && !slices.ContainsFunc(target.Rollouts, func(r api.Rollout) bool { return r.Module == pl.Module && isForced(r) })
			m.decisions[pl.ID] = d
		}
	}
	m.generation = n.Generation
	if d := m.drain; d != nil && stopped && !d.decided {
		d.decided, d.exempt = true, !m.isConnected()
	}
	if n.State == api.NodeDecommissioned {
		m.removal = nil
	}
	if r := m.removal; r != nil && n.State != api.NodeQuiesced {
		r.decided = !slices.ContainsFunc(n.Placements, func(pl api.BlueprintPlacement) bool { return pl.Declared() || pl.IsSuspended() })
		r.exempt = r.exempt || r.decided && !m.isConnected()
	}
}

func isForced(r api.Rollout) bool { return r.Forced && !r.State.Ended() }

// decide returns a decision, made now, to stop or restart a placement.
func (m *machine) decide(placement string, generation int64) decision {
	p := m.processes[placement]
	known := p != nil && p.isServing() && p.reported && m.isConnected()
	forced := m.drain != nil && m.drain.forced
	return decision{m.w.now, generation, known && !forced && m.w.invariants.desired[p.module] != nil}
}

// onApplied drops the decisions that the agent has carried out.
func (m *machine) onApplied(r resource.Report) {
	for id, d := range m.decisions {
		p := m.processes[id]
		failed := p != nil && slices.ContainsFunc(r.Lines, func(l resource.Line) bool {
			return l.Ref.Key() == p.name && (l.Outcome == resource.OutcomeFailed || l.Outcome == resource.OutcomeUnknown)
		})
		if d.generation <= r.Generation && !failed {
			delete(m.decisions, id)
		}
	}
}

// checkStop checks the agent's stop or restart of a process, which no longer counts as
// serving afterwards. It reports whether the stop used the budget.
func (b *invariants) checkStop(p *process) (disruptive bool) {
	m, w := p.m, p.m.w
	d, planned := m.decisions[p.placement]
	if !planned { // the declaration changed although the placement did not
		d = m.decide(p.placement, 0)
	}
	delete(m.decisions, p.placement)
	serving := p.isServing()
	delete(m.processes, p.placement)
	if m.drain != nil && !d.at.Before(m.drain.requestedAt) && m.drain.decided {
		b.markDrained(m)
	}
	if v := w.versions[p.image]; m.drain != nil && !b.stable[p.module] {
		v.drained = append(v.drained, p.placement)
	}
	if r := m.removal; r != nil && r.decided && b.desired[p.module] != nil && b.desired[p.module].Place.Replicas == 0 {
		r.stopped = true
		b.checkUnavailable(w)
	}
	if serving && !d.disruptive { // earlier decisions could not foresee this one
		b.faults[p.placement] = fault{p.module, d.at.Add(-1)}
	}
	if !serving || !d.disruptive {
		return false
	}
	w.load.Disruptions++
	b.checkMinimum(p, d.at)
	return true
}

// checkReboot checks a reboot that muster chose, which stops everything on the machine.
func (b *invariants) checkReboot(m *machine) {
	for _, p := range m.sortedProcesses() {
		if m.drain != nil && p.listensAt.After(m.drain.requestedAt) { // the budget was asked at the drain, and has not counted it since
			m.decisions[p.placement] = decision{at: m.w.now}
		}
		b.checkStop(p)
	}
	m.rebooting = !m.gone // it may have been expunged since it took the command
	b.checkUnavailable(m.w)
}

// checkMinimum fails if too few placements serve without p. It excuses those that failed
// too late for muster to know of it when it decided to stop p.
func (b *invariants) checkMinimum(p *process, decidedAt time.Time) {
	w := p.m.w
	counted := map[string]bool{}
	for _, other := range w.processesOf(p.module) {
		if other.isServing() {
			counted[other.placement] = true
		}
	}
	serving := len(counted)
	for id, f := range b.faults {
		if f.module == p.module && id != p.placement && !f.knownBy.Before(decidedAt) {
			counted[id] = true
		}
	}
	if least := w.versions[p.image].module.Minimum(); len(counted) < least && !w.recovering {
		w.fail("%s was stopped on %s, leaving %d of %s serving, want at least %d", p.name, p.m.name, serving, p.module, least)
	}
}

// checkRestarts fails if muster has restarted a module that has no minimum on too many
// nodes at once.
func (b *invariants) checkRestarts(p *process) {
	w := p.m.w
	def := w.versions[p.image].module
	if def.Place.Replicas > 0 || def.Place.Minimum != nil {
		return
	}
	all, restarting := w.processesOf(p.module), map[*machine]bool{}
	for _, other := range all {
		if other.restarted && w.now.Before(other.listensAt) {
			restarting[other.m] = true
		}
	}
	if limit := max(def.Pace().Batch.Of(len(all)), b.maxUnavailable(w)); len(restarting) > limit && !w.recovering {
		w.fail("%s is restarting on %d nodes at once, want at most %d", p.module, len(restarting), limit)
	}
}

// checkCanary fails if a version that cannot pass verification runs on more placements
// than its canary. A failure on a node that was failing before says nothing about the version, so
// the sound nodes get a canary of their own. A canary that is leaving with its node is replaced.
// So is one that a drain stops, and that of a first version has nothing else to run when it resumes.
func (b *invariants) checkCanary(p *process) {
	w := p.m.w
	v := w.versions[p.image]
	if v.confined = v.confined && !w.recovering; !v.confined {
		return
	}
	var nodes []string
	for _, other := range w.processesOf(p.module) {
		leaves := other.m.removal != nil && other.m.removal.decided
		replaced := leaves || slices.Contains(v.drained, other.placement)
		if other.image == p.image && other.onFailingNode == p.onFailingNode && !replaced {
			nodes = append(nodes, other.m.name)
		}
	}
	if limit := v.module.Rollout.CanarySize(); len(nodes) > limit {
		w.fail("defective version %s has reached %s, want at most %s", p.image, strings.Join(nodes, ", "), api.Count(limit, "placement"))
	}
}

// trackDrains follows the policy and state of nodes in the audit log.
func (b *invariants) trackDrains(w *simulation, e api.AuditEntry) {
	m := w.nodes[strings.TrimPrefix(e.Subject, "node/")]
	if m == nil {
		return
	}
	switch api.Event(e.Action) {
	case lifecycle.Quiesce:
		if m.drain == nil {
			m.drain, m.removal = &drain{requestedAt: w.now}, nil
		}
	case lifecycle.Quiesced:
		if d := m.drain; d != nil {
			d.quiesced = true
			b.markDrained(m)
		}
	case lifecycle.GracefulRemove:
		if m.leaving = true; m.removal == nil {
			m.removal = new(removal)
		}
		if d := m.drain; d != nil && d.quiesced { // it stays out of service
			m.removal.stopped, m.removal.exempt = true, d.exempt || d.forced
		}
		m.drain = nil
	case lifecycle.Resume, lifecycle.NoProvision:
		m.drain, m.removal = nil, nil
	case lifecycle.Expunge, lifecycle.DecommissionNode: // even in the middle of a reboot, it has left the fleet
		m.drain, m.removal, m.rebooting = nil, nil, false
	}
}

// markDrained records that a node has gone out of service, and checks the fleet's budget.
func (b *invariants) markDrained(m *machine) {
	if m.drain.done {
		return
	}
	m.drain.done = true
	b.checkUnavailable(m.w)
}

// checkUnavailable fails if muster has taken more nodes out of service than the fleet's
// budget allows.
func (b *invariants) checkUnavailable(w *simulation) {
	var nodes []string
	for _, m := range w.machines {
		if m.usesFleetBudget() {
			nodes = append(nodes, m.name)
		}
	}
	if limit := b.maxUnavailable(w); len(nodes) > limit && !w.recovering {
		w.fail("%s are out of service at once, want at most %s", strings.Join(nodes, ", "), api.Count(limit, "node"))
	}
}

// usesFleetBudget reports whether muster has taken the node out of service by choice.
func (m *machine) usesFleetBudget() bool {
	if d := m.drain; d != nil {
		return d.done && !d.exempt && !d.forced
	}
	return m.rebooting || m.removal != nil && m.removal.stopped && !m.removal.exempt
}

func (b *invariants) maxUnavailable(w *simulation) int {
	return b.budget.MaxUnavailable.Of(len(w.machines))
}
