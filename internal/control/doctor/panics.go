package doctor

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/safego"
)

// checkPanics reports the panics from which this musterd process has recovered. They would otherwise
// show only in its log.
func (*Service) checkPanics(context.Context) (api.DoctorCheck, error) {
	return describePanics(safego.Recovered(), time.Now()), nil
}

func describePanics(p safego.Panics, now time.Time) api.DoctorCheck {
	if p.Count == 0 || now.Sub(p.At) >= day {
		return okCheck("none in this replica in the last 24 hours")
	}
	return warningCheck(`this is a bug in muster; report it with the stack trace that follows "panic" in the musterd log`,
		"this replica has recovered from %s; the latest was in %s, %s ago", api.Count(p.Count, "panic"), p.Function, formatSpan(now.Sub(p.At)))
}
