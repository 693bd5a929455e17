package host

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/nodeclient"
)

// This file implements nodeclient.HealthSource.

// Probe runs every placement's health checks now, and makes the next call of Services read the systemd units.
func (n *linuxNode) Probe(ctx context.Context) {
	n.monitor.probeOnce(ctx)
	n.services.dueAt = 0
}

// Health returns the health of the placements, with the state of their guests, tasks and warnings.
func (n *linuxNode) Health() ([]api.PlacementHealth, bool) {
	all, complete := n.monitor.health()
	n.monitor.addGuests(all)
	return n.monitor.warnings.annotate(n.monitor.tasks.annotate(all)), complete
}

func (n *linuxNode) Guest(name, placement string) *resource.GuestStatus {
	return n.monitor.readGuest(name, placement)
}

// A serviceWatch decides when the agent reads the state of the systemd units: after an apply, for each health
// probe that the control plane requests, and otherwise as often as the inventory. More frequent readings are not
// needed, because the planner requests a probe whenever a reboot or patch depends on the units.
type serviceWatch struct {
	declared map[string]bool // the declared units, and whether each is kept running
	dueAt    time.Duration   // time since boot of the next reading

	oldKernels packages.OldKernels
	oldRoots   *[]string // nil until they have been read; only a boot adds one
}

func (n *linuxNode) Services() *api.Services {
	up := uptime()
	if up < n.services.dueAt {
		return nil
	}
	n.services.dueAt = up + nodeclient.InventoryInterval
	services := systemd.Survey(n.ctx, n.services.declared)
	services.Leftovers = n.findLeftovers()
	return &services
}
