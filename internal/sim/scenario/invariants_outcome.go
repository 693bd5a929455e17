package scenario

import (
	"slices"
	"time"

	"muster.internal/api"
)

// This file checks what operations achieve. No operation may report success while it has left a placement
// down that was healthy before, or leave a connected client without a live address. What is down comes from
// the simulated machines, and what is reported comes from the API.

const (
	// settleTime is how long a machine or process must have been undisturbed before muster must rely on it.
	settleTime = time.Minute
	// deathTime is how long a machine must have been away before muster must know that.
	deathTime = api.NodeSilence + 2*time.Minute
)

// A casualty is a healthy process that a change took down.
type casualty struct {
	p         *process
	culprit   string // the module that was changed
	decidedAt time.Time
	isStopped bool // the agent stopped the process, which did not fail by itself
}

type outcomeInvariants struct {
	casualties  []casualty
	requestedAt time.Time // when an operator last changed a module, secret, value or label
	deferred    []string  // IDs of the nodes that the latest target's rollouts report as deferred
}

// noteReachability records when the machine has gone away or returned.
func (m *machine) noteReachability() {
	if isAway := !m.on || m.isIsolated(); isAway != m.isAway {
		m.isAway = isAway
		m.awayChangedAt, m.disturbedAt = m.w.now, m.w.now
	}
}

// isSteadySince reports whether the machine is reachable, and has been undisturbed since well before t.
func (m *machine) isSteadySince(t time.Time) bool {
	return !m.isAway && !m.hasLeftFleet && t.Sub(m.disturbedAt) > settleTime
}

// trackDeferred notes the nodes that rollouts report as deferred, and therefore promise nothing about.
func (o *outcomeInvariants) trackDeferred(w *simulation, target *api.Blueprint) {
	previous := o.deferred
	o.deferred = nil
	for _, r := range target.Rollouts {
		o.deferred = append(o.deferred, r.Deferred...)
	}
	for _, id := range slices.Concat(previous, o.deferred) {
		w.nodes[id].disturbedAt = w.now
	}
}

// noteCasualty is called just before p fails because of a change to the module culprit.
func (o *outcomeInvariants) noteCasualty(p *process, culprit string) {
	m := p.m
	decidedAt := m.w.now
	for _, other := range m.processes {
		if d, isPending := m.decisions[other.placement]; isPending && other.module == culprit {
			decidedAt = d.at
		}
	}
	healthySince := slices.MaxFunc([]time.Time{p.caughtUpAt, p.mendedAt, m.unhealthyUntil[p.module]}, time.Time.Compare)
	wasHealthy := p.isServing() && decidedAt.Sub(healthySince) > settleTime
	if wasHealthy && m.isSteadySince(o.requestedAt) {
		o.add(casualty{p: p, culprit: culprit, decidedAt: decidedAt})
	}
}

// add records a casualty. It also schedules a check, because the change may have no rollout that could end.
func (o *outcomeInvariants) add(c casualty) {
	w := c.p.m.w
	o.casualties = append(o.casualties, c)
	w.scheduleAfter(settleTime, func() { o.checkCasualties(w) })
}

// checkCasualties fails if a casualty is still down although nothing is left that an operator could wait for.
func (o *outcomeInvariants) checkCasualties(w *simulation) {
	if w.plane.c == nil {
		return
	}
	o.casualties = slices.DeleteFunc(o.casualties, func(c casualty) bool {
		m, desired := c.p.m, w.invariants.desired
		isDeployed := desired[c.p.module] != nil && desired[c.culprit] != nil
		if w.recovering || !isDeployed || !c.isDown() {
			return true
		}
		rollouts, err := w.plane.c.As(operator).Rollouts(w.ctx, api.RolloutFilter{Module: c.culprit})
		w.must(err)
		isPending := false
		for i, r := range rollouts.Items {
			if r.Forced && !r.ProgressAt.Before(c.decidedAt.Add(w.plane.ahead)) {
				return true
			}
			// The module's other rollouts may be newer, so the position alone does not show that the rollback is due.
			isRecent := i == 0 || w.now.Add(w.plane.ahead).Sub(r.ProgressAt) < settleTime
			awaitsRollback := isRecent && r.State == api.RolloutRolledBack
			isPending = isPending || !r.State.Ended() || awaitsRollback
		}
		if !isPending {
			w.fail("a change of %s is reported as done, but has left %s down, which was healthy on %s", c.culprit, c.p.name, m.name)
		}
		return false
	})
}

// isDown reports whether the casualty is still down, and no fault or later request explains that.
func (c casualty) isDown() bool {
	m := c.p.m
	def := m.w.invariants.desired[c.p.module]
	isInService := m.drain == nil && !m.leaving
	if !isInService || !m.isSteadySince(c.decidedAt) {
		return false
	}
	if !c.isStopped {
		p := m.processes[c.p.placement]
		return p != nil && slices.Contains(p.culprits, c.culprit)
	}
	isWanted := def.Place.EachNode && def.Place.Where.Matches(m.labels())
	return isWanted && !slices.ContainsFunc(m.sortedProcesses(), func(p *process) bool { return p.module == c.p.module })
}

// checkReplacement fails if muster has ended the healthy replica p in favor of one on a node that it knew
// to be dead, and the module therefore lacks a replica. A replica that a drain stops in place has not ended.
func (p *process) checkReplacement(decidedAt time.Time) {
	w := p.m.w
	_, target, err := w.plane.observer.Planning.LoadTarget(w.ctx)
	w.must(err)
	alive, isReplaced := 0, false
	var dead *machine
	for _, n := range target.Nodes {
		m := w.nodes[n.ID]
		for _, pl := range n.Placements {
			switch {
			case pl.Module != p.module || pl.HasEnded():
			case m.isAway && decidedAt.Sub(m.awayChangedAt) > deathTime:
				// A replica that must leave its node gives way only to its own replacement.
				if pl.Replaces == p.placement || p.m.drain == nil && !p.m.leaving {
					dead = m
				}
			default:
				alive++
				isReplaced = isReplaced || pl.ID == p.placement || pl.Replaces == p.placement
			}
		}
	}
	def := w.invariants.desired[p.module]
	lacksReplica := def != nil && alive < def.Place.Replicas && !w.recovering
	if lacksReplica && dead != nil && !isReplaced {
		w.fail("%s, which was healthy on %s, was given up for a replica on %s, which is dead", p.name, p.m.name, dead.name)
	}
}

// backends returns the modules whose addresses are in the process's configuration file.
func (p *process) backends() []string {
	if catalog[p.module].config != backendLists {
		return nil
	}
	return p.m.w.versions[p.image].module.After
}

func (w *simulation) servingProcessesOf(module string) []*process {
	return slices.DeleteFunc(w.processesOf(module), func(p *process) bool { return !p.isServing() })
}

// hasLiveAddress reports whether a configuration file lists a replica of the module that serves.
func (w *simulation) hasLiveAddress(config, module string) bool {
	return slices.ContainsFunc(w.servingProcessesOf(module), func(replica *process) bool {
		return slices.Contains(listedAddresses(config, module), replica.m.node.Address)
	})
}

// checkClients checks the clients of a replica that muster has stopped by choice.
func (w *simulation) checkClients(stopped *process, decidedAt time.Time) {
	for _, m := range w.machines {
		for _, client := range m.sortedProcesses() {
			usedIt := slices.Contains(listedAddresses(client.loaded, stopped.module), stopped.m.node.Address)
			if usedIt && client.isServing() && slices.Contains(client.backends(), stopped.module) {
				client.checkLiveAddress(stopped.module, decidedAt, "the stop of "+stopped.name)
			}
		}
	}
}

// checkNewLists checks a client that has loaded a configuration file in place of the previous one.
func (p *process) checkNewLists(previous string) {
	w := p.m.w
	for _, name := range p.backends() {
		// The list may follow a failure, or may be older than one.
		isUnsteady := func(replica *process) bool { return !replica.m.isSteadySince(w.now) || replica.m.isForcedOut() }
		if w.hasLiveAddress(previous, name) && !slices.ContainsFunc(w.processesOf(name), isUnsteady) {
			p.checkLiveAddress(name, w.now.Add(-settleTime), "its new list")
		}
	}
}

// isStranded reports whether p is a client that knows no serving replica of a module, although there is one.
func (p *process) isStranded() bool {
	w := p.m.w
	return slices.ContainsFunc(p.backends(), func(name string) bool {
		return len(w.servingProcessesOf(name)) > 0 && !w.hasLiveAddress(p.loaded, name)
	})
}

// isForcedOut reports whether an operator has forced the machine's drain.
func (m *machine) isForcedOut() bool { return m.drain != nil && m.drain.forced }

// checkLiveAddress fails if the client p is connected and knows no replica of the module that serves,
// although there is one. A fault that muster could not know of at decidedAt excuses that.
func (p *process) checkLiveAddress(module string, decidedAt time.Time, cause string) {
	w := p.m.w
	if w.recovering || !p.m.isSteadySince(decidedAt) {
		return
	}
	for _, f := range w.invariants.faults {
		if f.module == module && !f.knownBy.Before(decidedAt) {
			return
		}
	}
	serving := w.servingProcessesOf(module)
	if len(serving) > 0 && !w.hasLiveAddress(p.loaded, module) {
		w.fail("%s leaves %s on %s without a live address, although %s serves", cause, p.name, p.m.name, serving[0].name)
	}
}
