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

// RunHeartbeat sends the machine's inventory (a refresh) until the control plane accepts it, then
// sends heartbeats until the program is asked to stop. It waits for an unreachable control plane, and
// slowly retries a rejected credential indefinitely.
//
// If stopIfRefused is set, it instead returns ErrRefused when the control plane answers the refresh by
// rejecting the credential or reporting that the machine was expunged. An expunged machine's key stays
// invalid even if the machine is admitted again, so retrying would not help.
func RunHeartbeat(l Transport, stopIfRefused bool) error {
	failures, refreshed := 0, false
	for {
		var nextSeconds int
		var err error
		if !refreshed {
			err = l.Refresh()
		} else {
			nextSeconds, err = l.Beat()
		}
		refused := api.IsCode(err, api.CodeUnauthenticated) || api.IsCode(err, api.CodeGone)
		if refused && stopIfRefused && !refreshed {
			return ErrRefused
		}
		schedule := ScheduleHeartbeat(nextSeconds, err, failures, l.Rand())
		if schedule.Message != "" {
			l.Log(schedule.Message)
		}
		switch {
		case err != nil:
			failures++
		case !refreshed:
			refreshed, failures = true, 0
			l.Log("refreshed: this machine is a node of the fleet")
			schedule.After = 0 // send a heartbeat at once; its response gives the interval
		case failures > 0:
			failures = 0
			l.Log("reconnected to the control plane")
		}
		if schedule.After > 0 {
			if err := l.Pause(schedule.After); err != nil {
				return err
			}
		}
	}
}
