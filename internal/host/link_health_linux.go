package host

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/nodeclient"
)

// This file implements nodeclient.HealthSource.

// Probe runs every placement's health checks now, and makes the next call of Services read the systemd units.
func (l *link) Probe(ctx context.Context) {
	l.monitor.probeOnce(ctx)
	l.services.dueAt = 0
}

// Health returns the health of the placements, with the state of their guests, tasks and warnings.
func (l *link) Health() ([]api.PlacementHealth, bool) {
	all, complete := l.monitor.health()
	l.monitor.addGuests(all)
	return l.monitor.warnings.annotate(l.monitor.tasks.annotate(all)), complete
}

func (l *link) HealthDuringApply(reported []api.PlacementHealth) []api.PlacementHealth {
	m := l.monitor
	m.mu.Lock()
	all := m.tracker.WithCurrentVerdicts(reported)
	m.mu.Unlock()
	return m.warnings.annotate(m.tasks.annotate(all))
}

func (l *link) Guest(name, placement string) *resource.GuestStatus {
	return l.monitor.readGuest(name, placement)
}

// A serviceWatch decides when the agent reads the state of the systemd units: after an apply, for each health
// probe that the control plane requests, and otherwise as often as the inventory. More frequent readings are not
// needed, because the planner requests a probe whenever a reboot or patch depends on the units.
type serviceWatch struct {
	declared map[string]bool // the declared units, and whether each is kept running
	dueAt    time.Duration   // time since boot of the next reading
}

func (l *link) Services() *api.Services {
	up := uptime()
	if up < l.services.dueAt {
		return nil
	}
	l.services.dueAt = up + nodeclient.InventoryInterval
	return new(systemd.Survey(l.ctx, l.services.declared))
}
