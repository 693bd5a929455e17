//go:build linux

package main

import (
	"context"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// A healthMonitor simulates the health checks of a host's placements. The real agent's tracker
// decides when to probe, and whether a placement counts as healthy.
type healthMonitor struct {
	updates chan struct{} // signals that a placement's health has changed and must be reported

	mu      sync.Mutex
	tracker agent.HealthTracker
	timer   *time.Timer // starts the next probe; nil if no probe is scheduled
	failing bool        // makes health checks fail; only the service module has a health check
}

// reset stops probing and discards the results, as a reboot does.
func (m *healthMonitor) reset() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stopTimer()
	m.tracker = agent.HealthTracker{}
}

func (m *healthMonitor) stopTimer() {
	if m.timer != nil {
		m.timer.Stop()
		m.timer = nil
	}
}

// interruptible returns a context for the host's long poll of musterd. The context ends when a
// placement's health changes, because a real agent also interrupts its poll to report that. The
// caller must call the returned function, which releases the context and reports whether a change
// in health has ended it.
func (m *healthMonitor) interruptible(parent context.Context) (_ context.Context, interrupted func() bool) {
	ctx, cancel := context.WithCancel(parent)
	result := make(chan bool, 1)
	go func() {
		select {
		case <-m.updates:
			cancel()
			result <- true
		case <-ctx.Done():
			result <- false
		}
	}()
	return ctx, func() bool { cancel(); return <-result }
}

// monitor starts probing the placements of d, which was applied with the result r.
func (h *simulatedHost) monitor(d *resource.Declaration, r resource.Report) {
	h.health.mu.Lock()
	defer h.health.mu.Unlock()
	h.health.tracker.Applied(d, r, h.Moment())
	h.scheduleProbe()
}

// scheduleProbe sets the timer for the next probe. The caller must hold h.health.mu.
func (h *simulatedHost) scheduleProbe() {
	m := &h.health
	m.stopTimer()
	if delay, ok := m.tracker.NextProbe(h.Moment(), h.Rand()); ok {
		m.timer = time.AfterFunc(delay, h.Probe)
	}
}

// setFailing makes the service's health check fail or succeed, starting with a probe now.
func (h *simulatedHost) setFailing(failing bool) {
	h.health.mu.Lock()
	h.health.failing = failing
	h.health.mu.Unlock()
	h.Probe()
}

// Probe simulates one round of health checks, and schedules the next round. It does nothing if no
// probe is scheduled, such as while the host is off.
func (h *simulatedHost) Probe() {
	m := &h.health
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.timer == nil {
		return
	}
	results := make([]agent.Probe, len(m.tracker.Checks()))
	for i, t := range m.tracker.Checks() {
		checked := agent.Probe{Healthy: true, CaughtUp: true}
		if m.failing {
			checked = agent.Probe{Reason: "connection refused"}
		}
		results[i] = t.Judge(checked, nil)
	}
	if m.tracker.Record(results, time.Now()) {
		select {
		case m.updates <- struct{}{}:
		default:
		}
	}
	h.scheduleProbe()
}

// verdicts returns the health of the host's placements, and whether all of them have been probed yet.
// It also clears a pending signal in m.updates, which would otherwise interrupt the next poll.
func (m *healthMonitor) verdicts() (all []api.PlacementHealth, complete bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	select {
	case <-m.updates:
	default:
	}
	return m.tracker.Health()
}

// Health sends the health of the host's placements to the control plane, if it has changed.
func (h *simulatedHost) Health() error {
	all, complete := h.health.verdicts()
	if !complete {
		h.Probe()
		all, _ = h.health.verdicts()
	}
	return h.upload(all, func() error { return h.certClient.SetLinkHealth(h.powerCtx, all) })
}
