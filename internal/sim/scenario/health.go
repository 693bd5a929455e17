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
	startWithin   = 10 * time.Second // until it is healthy
	catchUpWithin = 4 * time.Minute  // until it has caught up with the other replicas, at most
)

// onStart records that a placement has started on the machine.
func (m *machine) started(t sim.Entry) {
	if p := t.From.Container.Environment["PLACEMENT"]; p != "" {
		m.up[p] = m.w.now.Add(m.w.between(startWithin, catchUpWithin))
	}
}

// probe returns the result of one health check.
func (m *machine) probe(c resource.Check) agent.Probe {
	of, runs := m.placement(c.ID)
	switch left := m.up[c.ID].Sub(m.w.now); {
	case !runs:
		return agent.Probe{Reason: "no response"}
	case m.sick[of].After(m.w.now):
		return agent.Probe{Reason: "injected failure"}
	case left > catchUpWithin-startWithin:
		return agent.Probe{Reason: "starting"}
	case left > 0 && c.CaughtUp != "":
		return agent.Probe{Healthy: true, Reason: "catching up"}
	}
	return agent.Probe{Healthy: true, CaughtUp: true}
}

// findPlacement returns a placement's module and whether it is running on the machine.
func (m *machine) placement(id string) (module string, runs bool) {
	for _, t := range m.node.Resources.Entries {
		if of, _, runs := placed(t); runs && t.From.Container.Environment["PLACEMENT"] == id {
			return of, true
		}
	}
	return "", false
}

// countServing returns the number of a module's replicas that are healthy and caught
// up.
func (w *World) serving(module string) (n int) {
	for _, m := range w.all {
		if !m.on || m.gone || m.sick[module].After(w.now) {
			continue
		}
		for _, t := range m.node.Resources.Entries {
			if of, _, runs := placed(t); runs && of == module && !m.up[t.From.Container.Environment["PLACEMENT"]].After(w.now) {
				n++
			}
		}
	}
	return n
}

// startProbing runs the agent's health checks until their results are stable. Stable
// placements are not probed, because the results would not change.
func (m *machine) lookSoon() {
	if !m.on || len(m.life.Tracker.Checks()) == 0 {
		return
	}
	m.looks++
	m.look(m.looks, 0)
}

func (m *machine) look(which, same int) {
	after, any := m.life.Tracker.NextProbe(m.life.Moment(), m.w.dice.Float64())
	if !any || same > 3 { // more probes than it takes to mark a placement unhealthy
		return
	}
	m.w.after(after, func() {
		if !m.on || which != m.looks {
			return
		}
		var found []agent.Probe
		rest := true
		for _, c := range m.life.Tracker.Checks() {
			p := m.probe(c)
			found = append(found, p)
			rest = rest && p.CaughtUp
		}
		if m.life.Tracker.Record(found, m.life.Moment().Wall) {
			m.news()
		}
		if same++; !rest {
			same = 0
		}
		m.look(which, same)
	})
}

// interruptPoll ends the agent's long poll so that it reports a health change.
func (m *machine) news() {
	if p := m.poll; p != nil {
		m.w.plane.drop(p)
		m.answer(p.turn, reply{text: []byte(`{"next_seconds":1}`)})
	}
}

// makeUnhealthy fails the module's health checks on this machine for d.
func (m *machine) sicken(module string, d time.Duration) error {
	if catalogue[module] == "" {
		return fmt.Errorf("unknown module %q", module)
	}
	m.sick[module] = m.w.now.Add(d)
	m.w.books.wrong(m.w)
	m.lookSoon()
	m.w.after(d, func() {
		m.w.books.wrong(m.w)
		m.lookSoon()
	})
	return nil
}
