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
	mu      sync.Mutex
	tracker agent.HealthTracker
	timer   *time.Timer // starts the next probe; nil if no probe is scheduled
	failing bool        // makes health checks fail; only the service module has a health check
}

// reset stops probing and discards the results, as the end of the agent does.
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

// monitor starts probing the placements of d, which was applied with the result r.
func (h *simulatedHost) monitor(d *resource.Declaration, r resource.Report) {
	h.health.mu.Lock()
	defer h.health.mu.Unlock()
	h.health.tracker.Applied(d, r, h.clock.Moment())
	h.scheduleProbe()
}

// scheduleProbe sets the timer for the next probe. The caller must hold h.health.mu.
func (h *simulatedHost) scheduleProbe() {
	m := &h.health
	m.stopTimer()
	if delay, ok := m.tracker.NextProbe(h.clock.Moment(), h.clock.Rand()); ok {
		m.timer = time.AfterFunc(delay, h.probe)
	}
}

// setFailing makes the service's health check fail or succeed, starting with a probe now.
func (h *simulatedHost) setFailing(failing bool) {
	h.health.mu.Lock()
	h.health.failing = failing
	h.health.mu.Unlock()
	h.probe()
}

func (h *simulatedHost) Probe(context.Context) { h.probe() }

// probe simulates one round of health checks, and schedules the next round. It does nothing if no
// probe is scheduled, such as while the host is off.
func (h *simulatedHost) probe() {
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
		h.waker.Wake()
	}
	h.scheduleProbe()
}

// Health returns the health of the host's placements. The client is about to send it, so a change need no
// longer interrupt the next poll.
func (h *simulatedHost) Health() (all []api.PlacementHealth, complete bool) {
	h.meter.endPoll() // the client asks for the health before it uploads anything
	h.health.mu.Lock()
	defer h.health.mu.Unlock()
	if !h.isApplyDue.Load() {
		h.waker.Take()
	}
	return h.health.tracker.Health()
}

func (h *simulatedHost) Services() *api.Services                 { return nil }
func (h *simulatedHost) Guest(_, _ string) *resource.GuestStatus { return nil }
