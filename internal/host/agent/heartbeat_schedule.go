package agent

import (
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
)

const (
	defaultHeartbeat      = 30 * time.Second
	minHeartbeat          = time.Second
	maxHeartbeat          = 10 * time.Minute
	minBackoff            = 2 * time.Second // initial backoff while the control plane is unreachable
	maxBackoff            = time.Minute     // maximum backoff
	rejectedRetryInterval = 5 * time.Minute // retry interval after a 401; retries never stop
)

// A NextHeartbeat holds the delay before the next request to the control plane, and a
// message to log if there is anything new.
type NextHeartbeat struct {
	After   time.Duration
	Message string
}

// ScheduleHeartbeat returns the delay that follows a heartbeat or refresh. nextSeconds is the delay
// that the control plane asked for, or 0, and err is the request's error. failures is the number of
// consecutive failures before this attempt. jitter is in [0, 1) and spreads out machines that were
// disconnected together. Every error leads to a retry, even a rejected credential.
func ScheduleHeartbeat(nextSeconds int, err error, failures int, jitter float64) NextHeartbeat {
	if err == nil {
		after := defaultHeartbeat
		if nextSeconds > 0 {
			after = heartbeatDelay(nextSeconds)
		}
		return NextHeartbeat{After: withJitter(after, jitter)}
	}
	randomPartOf := func(d time.Duration) time.Duration { return time.Duration(jitter * float64(d)) }
	var message string // only the first of consecutive failures is logged
	var p *api.Problem
	if errors.As(err, &p) {
		switch {
		case isCredentialRejected(p):
			if failures == 0 {
				message = fmt.Sprintf("the control plane rejected this machine's credential (%s); "+
					"leaving the machine unchanged and retrying every few minutes", p.Error())
			}
			return NextHeartbeat{After: rejectedRetryInterval + randomPartOf(rejectedRetryInterval), Message: message}
		case p.Code == api.CodeTooMany, p.Code == api.CodeUnavailable:
			if p.RetryAfter > 0 {
				after := heartbeatDelay(p.RetryAfter)
				return NextHeartbeat{After: after + randomPartOf(after)}
			}
		}
	}
	if failures == 0 {
		message = fmt.Sprintf("request to the control plane failed, retrying: %v", err)
	}
	limit := backoff.Delay(minBackoff, maxBackoff, failures)
	return NextHeartbeat{After: minHeartbeat + randomPartOf(limit), Message: message}
}

// heartbeatDelay converts a positive number of seconds from the control plane to a delay of at most
// maxHeartbeat. It applies the limit before multiplying, so that a huge number cannot overflow.
func heartbeatDelay(seconds int) time.Duration {
	return min(time.Duration(seconds), maxHeartbeat/time.Second) * time.Second
}

// withJitter returns a delay between 90% and 110% of d, for a jitter in [0, 1).
func withJitter(d time.Duration, jitter float64) time.Duration {
	return d - d/10 + time.Duration(jitter*float64(d/5))
}

// isCredentialRejected reports whether p rejects the credential rather than the
// request.
func isCredentialRejected(p *api.Problem) bool {
	return p.Code == api.CodeUnauthenticated || p.Code == api.CodeForbidden || p.Code == api.CodeGone
}
