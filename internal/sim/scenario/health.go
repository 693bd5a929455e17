package scenario

import (
	"fmt"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

// Startup times of a placement.
const (
	startupTime    = 10 * time.Second // until it is healthy
	maxCatchUpTime = 4 * time.Minute  // until it has caught up with the other replicas, at most
)

// onStart records that a placement has started on the machine.
func (m *machine) onStart(t sim.Entry) {
	if p := t.From.Container.Environment["PLACEMENT"]; p != "" {
		m.caughtUpAt[p] = m.w.now.Add(m.w.randomDuration(startupTime, maxCatchUpTime))
	}
}

// probeHealth returns the result of one health check.
func (m *machine) probeHealth(c agent.Target) agent.Probe {
	if c.Port == 0 {
		states := map[resource.Ref]agent.RunState{}
		for _, ref := range c.Running {
			if m.node.Resources.Entries[ref].State[resource.FieldRunning] != resource.Yes {
				states[ref] = agent.RunState{Problem: string(ref) + " is not running"}
			}
		}
		return c.Judge(agent.Probe{}, states)
	}
	of, runs := m.findPlacement(c.ID)
	switch left := m.caughtUpAt[c.ID].Sub(m.w.now); {
	case !runs:
		return agent.Probe{Reason: "no response"}
	case m.unhealthyUntil[of].After(m.w.now):
		return agent.Probe{Reason: "injected failure"}
	case left > maxCatchUpTime-startupTime:
		return agent.Probe{Reason: "starting"}
	case left > 0 && c.CaughtUp != "":
		return agent.Probe{Healthy: true, Reason: "catching up"}
	}
	return agent.Probe{Healthy: true, CaughtUp: true}
}

// findPlacement returns a placement's module and whether it is running on the machine.
func (m *machine) findPlacement(id string) (module string, runs bool) {
	for _, t := range m.node.Resources.Entries {
		if of, _, runs := runningPlacement(t); runs && t.From.Container.Environment["PLACEMENT"] == id {
			return of, true
		}
	}
	return "", false
}

// countServing returns the number of a module's replicas that are healthy and caught
// up.
func (w *simulation) countServing(module string) (n int) {
	for _, m := range w.machines {
		if !m.on || m.gone || m.unhealthyUntil[module].After(w.now) {
			continue
		}
		for _, t := range m.node.Resources.Entries {
			if of, _, runs := runningPlacement(t); runs && of == module && !m.caughtUpAt[t.From.Container.Environment["PLACEMENT"]].After(w.now) {
				n++
			}
		}
	}
	return n
}

// startProbing runs the agent's health checks until their results are stable. Stable
// placements are not probed, because the results would not change.
func (m *machine) startProbing() {
	if !m.on || len(m.session.Tracker.Checks()) == 0 {
		return
	}
	m.probeLoop++
	m.scheduleProbe(m.probeLoop, 0)
}

func (m *machine) scheduleProbe(loop, same int) {
	after, any := m.session.Tracker.NextProbe(m.session.Moment(), m.w.rng.Float64())
	if !any || same > 3 { // more probes than it takes to mark a placement unhealthy
		return
	}
	m.w.scheduleAfter(after, func() {
		if !m.on || loop != m.probeLoop {
			return
		}
		var found []agent.Probe
		rest := true
		for _, c := range m.session.Tracker.Checks() {
			p := m.probeHealth(c)
			found = append(found, p)
			rest = rest && p.CaughtUp
		}
		if m.session.Tracker.Record(found, m.session.Moment().Wall) {
			m.interruptPoll()
		}
		if same++; !rest {
			same = 0
		}
		m.scheduleProbe(loop, same)
	})
}

// interruptPoll ends the agent's long poll so that it reports a health change.
func (m *machine) interruptPoll() {
	if p := m.poll; p != nil {
		m.w.must(p.poll.MarkBroken(m.w.ctx))
		m.w.plane.dropPoll(p)
		m.deliverReply(p.turn, reply{body: []byte(`{"next_seconds":1}`)})
	}
}

// makeUnhealthy fails the module's health checks on this machine for d.
func (m *machine) makeUnhealthy(module string, d time.Duration) error {
	if catalog[module] == "" {
		return fmt.Errorf("unknown module %q", module)
	}
	m.unhealthyUntil[module] = m.w.now.Add(d)
	m.w.invariants.noteFault(m.w)
	m.startProbing()
	m.w.scheduleAfter(d, func() {
		m.w.invariants.noteFault(m.w)
		m.startProbing()
	})
	return nil
}
