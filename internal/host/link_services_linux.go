package host

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/driver/systemd"
)

// A serviceWatch decides when the agent reads the state of the systemd units: after an apply, for each health
// probe that the control plane requests, and otherwise every inventoryInterval. More frequent readings are not
// needed, because the planner requests a probe whenever a reboot or patch depends on the units.
type serviceWatch struct {
	declared map[string]bool // the declared units, and whether each is kept running
	dueAt    time.Duration   // time since boot of the next reading
}

// sendServices reads the state of the systemd units if a reading is due, and sends it unless the control plane
// already has the same report.
func (l *link) sendServices() error {
	watch, up := &l.reporting.services, l.Moment().Up
	if up < watch.dueAt {
		return nil
	}
	services := systemd.Survey(l.ctx, watch.declared)
	services.BootID = l.boot
	send := func() error { return l.certClient.LinkServices(l.ctx, services) }
	err := l.upload(l.ctx, services, send)
	if api.IsCode(err, api.CodeInvalid) || api.IsCode(err, api.CodeTooLarge) { // the same list would be rejected again
		services = api.Services{BootID: l.boot, Unchecked: "the control plane rejected their list: " + err.Error()}
		err = l.upload(l.ctx, services, send)
	}
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return err
	}
	watch.dueAt = up + inventoryInterval
	return nil
}
