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
// pause while the operator reviews a restore of the database. During that review, the operator may
// send a node back to the declaration in the database, which can stop workloads outside the budget.

// detectionTime is how long muster may take to notice a fault, on a network without delays.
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
	overridden  bool // an operator has forced it; forced is also set after a restore of the database
	exempt      bool // the node was disconnected when the target stopped its placements, so it does not use the budget
	done        bool // the node has stopped its placements
	quiesced    bool // the control plane has recorded the node as quiesced

	ended []string // the placements that the target has ended on the node
}

// A removal is an operator's request to remove a node gracefully. Replicas move off the
// node under their modules' budgets. Once the node stops a placement that is not a replica, the
// node counts as out of service until it is decommissioned.
type removal struct {
	decided bool // the target has no placement left on the node
	exempt  bool // the node does not use the budget: it was disconnected, or quiesced outside the budget
	stopped bool // the node is out of service

	ended []string // the placements that the target has ended on the node
}

// injectFault calls the function change, which does something to the machine that muster did not choose. It
// records a fault for each placement that stops serving as a result.
func (m *machine) injectFault(change func()) {
	w := m.w
	serving := slices.DeleteFunc(m.sortedProcesses(), func(p *process) bool { return !p.isServing() })
	change()
	m.noteReachability()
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
	knownBy time.Time // by this time, muster must have noticed the fault and stopped counting on the placement
}

// recordFault notes that p has stopped serving, and by when muster must have noticed that.
func (m *machine) recordFault(p *process) {
	latency := max(baseLatency, m.w.network.delay) + m.slow
	// A probe's result takes four messages and a planning pass to have an effect. If results keep
	// arriving late, the planner trusts each one for three times that delay, but for at most a minute.
	// muster gets that long to notice the fault, or the usual detection time if that is longer.
	slowEvidence := min(3*(4*latency+planSoon), time.Minute)
	delay := max(detectionTime+3*latency, slowEvidence)
	m.w.invariants.faults[p.placement] = fault{module: p.module, knownBy: m.w.now.Add(delay)}
	p.reported = false
}

// isConnected reports whether the agent can reach the control plane, and is polling or has just polled.
func (m *machine) isConnected() bool {
	if !m.on || m.isIsolated() {
		return false
	}
	return m.poll != nil || m.w.now.Sub(m.polledAt) < detectionTime
}

// recordDecisions notes what a new target changes on a node: which placements it stops or restarts,
// and whether it has decided on the node's drain or removal. The budget is later checked as of the
// time of those decisions.
func (b *invariants) recordDecisions(w *simulation, target *api.Blueprint, n *api.BlueprintNode) {
	m := w.nodes[n.ID]
	if m == nil || m.nodeID != n.ID {
		return
	}
	stopped := n.State == api.NodeQuiesced
	for i := range n.Placements {
		pl := &n.Placements[i]
		stopped = stopped || pl.IsSuspendedAfterStart()
		if d := m.drain; d != nil && pl.HasEnded() && !slices.Contains(d.ended, pl.ID) {
			d.ended = append(d.ended, pl.ID)
		}
		// This is the newest generation that starts, changes or stops the placement.
		generation := max(pl.Since, pl.AsOf)
		if _, pending := m.decisions[pl.ID]; !pending && generation > m.generation {
			d := m.decide(pl.ID, generation)
			if hasForcedRollout(target, pl.Module) {
				d.disruptive = false
			}
			m.decisions[pl.ID] = d
		}
	}
	m.generation = n.Generation
	if d := m.drain; d != nil && stopped && !d.decided {
		d.decided = true
		d.exempt = !m.isConnected()
	}
	if n.State == api.NodeDecommissioned {
		m.removal = nil
	}
	if r := m.removal; r != nil && n.State != api.NodeQuiesced {
		r.ended = nil
		for _, pl := range n.Placements {
			if !pl.Declared() && !pl.IsSuspended() {
				r.ended = append(r.ended, pl.ID)
			}
		}
		r.decided = len(r.ended) == len(n.Placements)
		if r.decided && !m.isConnected() {
			r.exempt = true
		}
	}
}

// hasForcedRollout reports whether an operator has forced a rollout of the module that is still in
// progress.
func hasForcedRollout(target *api.Blueprint, module string) bool {
	return slices.ContainsFunc(target.Rollouts, func(r api.Rollout) bool {
		return r.Module == module && r.Forced && !r.State.Ended()
	})
}

// decide returns a decision, made now, to stop or restart a placement.
func (m *machine) decide(placement string, generation int64) decision {
	d := decision{at: m.w.now, generation: generation}
	p := m.processes[placement]
	if p == nil {
		return d
	}
	knownToServe := p.isServing() && p.reported && m.isConnected()
	isDesired := m.w.invariants.desired[p.module] != nil
	d.disruptive = knownToServe && isDesired && !m.isForcedOut()
	return d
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
	if m.drain != nil && !b.stable[p.module] {
		v := w.versions[p.image]
		v.drained = append(v.drained, p.placement)
	}
	// A node that is being removed is out of service once it stops a placement that is not a movable
	// replica.
	def := b.desired[p.module]
	isBoundToNode := def != nil && def.Place.Replicas == 0
	if m.removal != nil && m.removal.decided && isBoundToNode {
		m.removal.stopped = true
		b.checkUnavailable(w)
	}

	if serving && !d.disruptive {
		// This stop is outside the budget, so decisions that were made before it could not take it
		// into account. Recording it as a fault excuses those decisions in checkMinimum.
		b.faults[p.placement] = fault{module: p.module, knownBy: d.at.Add(-time.Nanosecond)}
	}
	if !serving || !d.disruptive {
		return false
	}
	w.load.Disruptions++
	if !p.isStranded() { // such a client serves nobody, and only a restart gives it a live address
		b.checkMinimum(p, d.at)
	}
	w.checkClients(p, d.at)
	p.checkReplacement(d.at)
	b.outcomes.add(casualty{p: p, culprit: p.module, decidedAt: d.at, isStopped: true})
	return true
}

// checkReboot checks a reboot that muster chose, which stops everything on the machine.
func (b *invariants) checkReboot(m *machine) {
	for _, p := range m.sortedProcesses() {
		if m.drain != nil && p.listensAt.After(m.drain.requestedAt) {
			// The budget was consulted when the node was drained. It did not count a process that
			// began to listen later, so stopping that process is not a disruption.
			m.decisions[p.placement] = decision{at: m.w.now}
		}
		b.checkStop(p)
	}
	m.rebooting = !m.hasLeftFleet // the node may have been expunged since it received the reboot command
	b.checkUnavailable(m.w)
}

// checkMinimum fails if, after p was stopped, fewer placements of its module serve than the module's
// minimum. A placement that has failed still counts if muster could not know of the failure at
// decidedAt, the time when it decided to stop p.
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

// checkRestarts fails if muster is restarting p's module on too many nodes at once. It checks only
// modules that set neither a number of replicas nor a minimum number of serving placements.
func (b *invariants) checkRestarts(p *process) {
	w := p.m.w
	def := w.versions[p.image].module
	if def.Place.Replicas > 0 || def.Place.Minimum != nil {
		return
	}
	all := w.processesOf(p.module)
	restarting := map[*machine]bool{}
	for _, other := range all {
		// A placement that its node's removal has ended will not come back, so it holds no place in the batch.
		if other.restarted && w.now.Before(other.listensAt) && !other.m.isLeaving() {
			restarting[other.m] = true
		}
	}
	if limit := max(def.Pace().Batch.Of(len(all)), b.maxUnavailable(w)); len(restarting) > limit && !w.recovering {
		w.fail("%s is restarting on %d nodes at once, want at most %d", p.module, len(restarting), limit)
	}
}

// isLeaving reports whether the planner has decided to end the machine's placements for its removal.
func (m *machine) isLeaving() bool { return m.removal != nil && m.removal.decided }

// isEndedForRemoval reports whether the planner has decided to end the process, because its machine is
// being removed. It ends replicas before the machine's other placements.
func (p *process) isEndedForRemoval() bool {
	r := p.m.removal
	return r != nil && (r.decided || slices.Contains(r.ended, p.placement))
}

// checkCanary fails if a version that cannot pass verification runs on more placements
// than its rollout's canary size.
//
// A failure on a node where another module was already failing says nothing about the version. The
// planner may therefore start one set of canary placements on failing nodes and another on healthy
// nodes, so the two sets are counted separately.
//
// Three kinds of placement do not count, because the planner replaces them with a new canary: a
// placement whose node is being removed, a replica that the planner has ended on a draining node, and a
// placement that a drain stopped while its module had no earlier version. When the drained node resumes,
// the defective version is the only one that this last placement can run.
func (b *invariants) checkCanary(p *process) {
	w := p.m.w
	v := w.versions[p.image]
	if w.recovering {
		v.confined = false
	}
	if !v.confined {
		return
	}
	var nodes []string
	for _, other := range w.processesOf(p.module) {
		hasLeftForDrain := other.m.drain != nil && slices.Contains(other.m.drain.ended, other.placement)
		replaced := hasLeftForDrain || other.isEndedForRemoval() || slices.Contains(v.drained, other.placement)
		if other.image == p.image && other.onFailingNode == p.onFailingNode && !replaced {
			nodes = append(nodes, other.m.name)
		}
	}
	if limit := v.module.Rollout.CanarySize(); len(nodes) > limit {
		w.fail("defective version %s has reached %s, want at most %s", p.image, strings.Join(nodes, ", "), api.Count(limit, "placement"))
	}
}

// trackDrains updates a machine's drain and removal if the audit entry changes its node's policy or
// state.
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
		m.leaving = true
		if m.removal == nil {
			m.removal = new(removal)
		}
		if d := m.drain; d != nil && d.quiesced { // a quiesced node stays out of service during its removal
			m.removal.stopped = true
			m.removal.exempt = d.exempt || d.forced
		}
		m.drain = nil
	case lifecycle.Resume, lifecycle.NoProvision:
		m.disturbedAt = w.now
		m.drain, m.removal = nil, nil
	case lifecycle.Expunge, lifecycle.DecommissionNode:
		// The node has left the fleet, so it no longer uses the budget, even in the middle of a reboot.
		m.drain, m.removal = nil, nil
		m.rebooting = false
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
	if m.rebooting {
		return true
	}
	return m.removal != nil && m.removal.stopped && !m.removal.exempt
}

func (b *invariants) maxUnavailable(w *simulation) int {
	return b.budget.MaxUnavailable.Of(len(w.machines))
}
