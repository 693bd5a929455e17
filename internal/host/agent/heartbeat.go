package agent

import (
	"errors"
	"time"

	"muster.internal/api"
)

// A Transport is the connection to the control plane that RunHeartbeat uses.
type Transport interface {
	// Refresh sends the machine's current inventory. Beat sends a heartbeat and returns
	// the number of seconds until the next one.
	Refresh() error
	Beat() (int, error)
	Log(text string)
	Rand() float64 // in [0, 1)
	// Pause sleeps for d. It returns an error if the program is asked to stop.
	Pause(d time.Duration) error
}

// ErrRefused means that the control plane rejected the credential.
var ErrRefused = errors.New("the control plane rejected this machine's credential")

// RunHeartbeat sends the machine's inventory (a refresh) until the control plane
// accepts it, then sends heartbeats until the program is asked to stop. It waits for an
// unreachable control plane, and slowly retries a rejected credential indefinitely. If
// once is set, it instead returns ErrRefused when the first response rejects the
// credential or reports that the machine was expunged, since an expunged key stays
// invalid even after readmission.
func RunHeartbeat(l Transport, once bool) error {
	failures, refreshed := 0, false
	for {
		next, err := 0, error(nil)
		if !refreshed {
			err = l.Refresh()
		} else {
			next, err = l.Beat()
		}
		if once && !refreshed && (api.IsCode(err, api.CodeUnauthenticated) || api.IsCode(err, api.CodeGone)) {
			return ErrRefused
		}
		p := ScheduleHeartbeat(next, err, failures, l.Rand())
		if p.Message != "" {
			l.Log(p.Message)
		}
		switch {
		case err != nil:
			failures++
		case !refreshed:
			refreshed, failures = true, 0
			l.Log("refreshed: this machine is a node of the fleet")
			p.After = 0 // send a heartbeat at once; its response gives the interval
		case failures > 0:
			failures = 0
			l.Log("reconnected to the control plane")
		}
		if p.After > 0 {
			if err := l.Pause(p.After); err != nil {
				return err
			}
		}
	}
}
