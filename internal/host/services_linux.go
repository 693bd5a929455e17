package host

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/driver/systemd"
)

// A serviceWatch decides when the units are read: after an apply, for each probe, and otherwise as often
// as the inventory. The planner asks for a probe whenever a turn depends on them.
type serviceWatch struct {
	declared map[string]bool // see agent.DeclaredUnits
	dueAt    time.Duration   // time since boot
}

// sendServices reads the units if that is due, and sends them unless the control plane has them.
func (l *link) sendServices() error {
	w, up := &l.reporting.services, l.Moment().Up
	if up < w.dueAt {
		return nil
	}
	s := systemd.Survey(l.ctx, w.declared)
	s.BootID = l.boot
	send := func() error { return l.certClient.LinkServices(l.ctx, s) }
	err := l.upload(l.ctx, s, send)
	if api.IsCode(err, api.CodeInvalid) || api.IsCode(err, api.CodeTooLarge) { // the same list would be rejected again
		s = api.Services{BootID: l.boot, Unchecked: "the control plane rejected their list: " + err.Error()}
		err = l.upload(l.ctx, s, send)
	}
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return err
	}
	w.dueAt = up + describeInterval
	return nil
}
