package scenario

import (
	"slices"
	"strconv"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

// A monitoredSession is a session whose placements are probed in the background, as the
// real agent's are.
type monitoredSession struct {
	*sim.Session
	m *machine
}

// Apply implements agent.Applier. It also checks the report against the simulation's invariants, starts
// advancing any live migration, and restarts the health probes.
func (s monitoredSession) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	r, err := s.Session.Apply(d, trigger)
	s.m.onApplied(r)
	s.m.checkMissingIgnored(d, r)
	s.m.pullFailed = slices.ContainsFunc(r.Lines, isFailedPull)
	s.m.stepGuests()
	s.m.probing = false // an apply restarts the probe timer
	s.m.startProbing()
	return r, err
}

// probeHealth probes one placement. Without a health check, the agent sees only whether
// the process exists, and not whether it serves.
func (m *machine) probeHealth(t agent.Target) agent.Probe {
	state := agent.RunState{Problem: "its container is not running"}
	checked := agent.Probe{Reason: "connection refused"}
	p := m.processes[t.ID]
	if p != nil && !p.crashed {
		state = agent.RunState{Instance: strconv.Itoa(p.number)}
		if m.unhealthyUntil[p.module].After(m.w.now) {
			state.Problem = "injected failure"
		}
		switch problem := p.problem(); {
		case problem != "":
			checked.Reason = problem
		case m.w.now.Before(p.caughtUpAt):
			checked = agent.Probe{Healthy: true, Reason: "catching up"}
		default:
			checked = agent.Probe{Healthy: true, CaughtUp: true}
		}
	}
	if m.hypervisor().Status(t.ID) != nil {
		// The placement is a virtual machine, which has no process. Session.Health reports whether it
		// runs.
		state = agent.RunState{}
	}
	states := map[resource.Ref]agent.RunState{}
	for _, ref := range t.Running {
		states[ref] = state
	}
	result := t.Judge(checked, states)
	if p != nil {
		p.probedUp = result.CaughtUp
		p.reported = p.reported && p.probedUp // after a failed probe, the next success must be reported anew
	}
	return result
}

// stableProbes is the number of probes after which the health that the agent reports for a placement
// has settled, provided that the placement keeps behaving the same.
const stableProbes = 4

// startProbing runs the agent's probes until their results are stable. Further probes
// are skipped, because the results would not change.
func (m *machine) startProbing() {
	m.probesLeft = stableProbes
	if m.on && !m.probing {
		m.probeLoop++
		m.scheduleProbe(m.probeLoop)
	}
}

// scheduleProbe schedules the next round of health probes, which then schedules its successor. The
// rounds end when m.probesLeft reaches zero, or when m.probeLoop no longer equals the argument, which
// means that startProbing has begun a new series of rounds.
func (m *machine) scheduleProbe(loop int) {
	watcher := &m.session.Watcher
	after, hasChecks := watcher.NextReading(&m.session.Tracker, m.session.Moment(), m.w.rng.Float64())
	m.probing = hasChecks && (m.probesLeft > 0 || watcher.IsWaiting())
	if !m.probing {
		return
	}
	m.w.scheduleAfter(after, func() {
		if !m.on || loop != m.probeLoop {
			return
		}
		var found []agent.Probe
		for _, t := range m.session.Tracker.Checks() {
			found = append(found, m.probeHealth(t))
		}
		hasChanged := m.session.Tracker.Record(found, m.session.Moment().Wall)
		needsApply := m.session.Watch()
		if hasChanged || needsApply {
			m.wake()
		}
		if loop != m.probeLoop {
			return // an apply has begun another series
		}
		m.probesLeft--
		isStarting := func(p *process) bool { return m.w.now.Before(p.caughtUpAt) }
		if slices.ContainsFunc(m.sortedProcesses(), isStarting) {
			m.probesLeft = stableProbes
		}
		m.scheduleProbe(loop)
	})
}

// taskInterval is how often a machine repeats the commands of modules.
const taskInterval = 5 * time.Second

// onPollParked runs when the agent's long poll has reached the control plane and starts to wait. By
// then the control plane has received all of the agent's earlier health reports.
func (m *machine) onPollParked() {
	for _, p := range m.processes {
		p.reported = p.probedUp
	}
	if !m.session.Tasks.Idle() {
		// The session runs the modules' commands before each poll, so end this poll when they are due
		// again.
		parked := m.poll
		m.w.scheduleAfter(taskInterval, func() {
			if m.poll == parked {
				m.wake()
			}
		})
	}
}

// wake ends the agent's long poll or pause, so that it reports a change.
func (m *machine) wake() {
	if m.on {
		m.waker.Wake()
		m.kernel.run()
	}
}

// makeUnhealthy keeps the module's processes on this machine from serving for d.
func (m *machine) makeUnhealthy(module string, d time.Duration) error {
	if err := checkModule(module); err != nil {
		return err
	}
	m.injectFault(func() { m.unhealthyUntil[module] = m.w.now.Add(d) })
	m.w.scheduleAfter(d, func() {
		m.w.invariants.noteActivity(m.w)
		m.startProbing()
	})
	return nil
}
