package agent

import (
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
)

const (
	beatDefault = 30 * time.Second
	beatMin     = time.Second
	beatMax     = 10 * time.Minute
	awayMin     = 2 * time.Second // initial backoff while the control plane is unreachable
	awayMax     = time.Minute     // maximum backoff
	refusedRest = 5 * time.Minute // retry interval after a 401; retries never stop
)

// A NextHeartbeat holds the delay before the next request to the control plane, and a
// message to log if there is anything new.
type Pulse struct {
	After time.Duration
	Say   string
}

// ScheduleHeartbeat returns the delay that follows a heartbeat or refresh. failures is
// the number of consecutive failures before this attempt. jitter is in [0, 1) and
// spreads out machines that were disconnected together. An unreachable control plane is
// retried indefinitely, and a rejected credential changes nothing on the machine.
func NextBeat(next int, err error, failures int, dice float64) Pulse {
	if err == nil {
		after := time.Duration(min(next, 3600)) * time.Second
		if next <= 0 {
			after = beatDefault
		}
		after = min(max(after, beatMin), beatMax)
		return Pulse{After: after - after/10 + time.Duration(dice*float64(after/5))}
	}
	var p *api.Problem
	say := ""
	if errors.As(err, &p) {
		switch {
		case refuses(p):
			if failures == 0 {
				say = fmt.Sprintf("the control plane rejected this machine's credential (%s); leaving the machine unchanged and retrying every few minutes", p.Error())
			}
			return Pulse{refusedRest + time.Duration(dice*float64(refusedRest)), say}
		case p.Code == api.CodeTooMany, p.Code == api.CodeUnavailable:
			if p.RetryAfter > 0 {
				after := min(time.Duration(min(p.RetryAfter, 3600))*time.Second, beatMax)
				return Pulse{after + time.Duration(dice*float64(after)), say}
			}
		}
	}
	if failures == 0 {
		say = fmt.Sprintf("request to the control plane failed, retrying: %v", err)
	}
	limit := awayMax
	if failures < 5 {
		limit = awayMin << failures
	}
	return Pulse{beatMin + time.Duration(dice*float64(limit)), say}
}

// isCredentialRejected reports whether p rejects the credential rather than the
// request.
func refuses(p *api.Problem) bool {
	return p.Code == api.CodeUnauthenticated || p.Code == api.CodeForbidden || p.Code == api.CodeGone
}
