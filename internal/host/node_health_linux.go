package host

import (
	"context"
	"reflect"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/network"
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
// needed, because the planner requests a probe whenever a reboot or patch depends on the units. A change of the
// network interfaces is reported at once, because the turn of another node may have moved an address here.
type serviceWatch struct {
	declared   map[string]bool        // the declared units, and whether each is kept running
	dueAt      time.Duration          // time since boot of the next reading
	interfaces []api.NetworkInterface // as last reported

	oldKernels  packages.OldKernels
	hasOldRoots bool // their reading has begun; only a boot adds one
}

// readInterfaces returns the result of survey, or the last reported interfaces if that fails. The kernel interrupts
// a reading while containers come and go. Reporting that would replace the list of units with nothing, and a
// rollout would then reboot the node without knowing which services it stops for good.
func (w *serviceWatch) readInterfaces(survey func() ([]api.NetworkInterface, error)) ([]api.NetworkInterface, error) {
	interfaces, err := survey()
	if err != nil && w.interfaces != nil {
		return w.interfaces, nil
	}
	return interfaces, err
}

// Services returns a new report of the node's units, interfaces and leftovers, or nil if none is due.
func (n *linuxNode) Services() *api.Services {
	up := uptime()
	if n.oldRoots.update() {
		n.services.dueAt = 0
	}
	interfaces, err := n.services.readInterfaces(new(network.Host).Survey)
	if up < n.services.dueAt && reflect.DeepEqual(interfaces, n.services.interfaces) {
		return nil
	}
	n.services.dueAt, n.services.interfaces = up+nodeclient.InventoryInterval, interfaces
	if err != nil {
		return &api.Services{Unchecked: err.Error()}
	}
	services := systemd.Survey(n.ctx, n.services.declared)
	services.Interfaces = interfaces
	services.Leftovers = n.findLeftovers()
	return &services
}
