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

// ScheduleHeartbeat returns the delay that follows a heartbeat or refresh. failures is
// the number of consecutive failures before this attempt. jitter is in [0, 1) and
// spreads out machines that were disconnected together. An unreachable control plane is
// retried indefinitely, and a rejected credential changes nothing on the machine.
func ScheduleHeartbeat(next int, err error, failures int, jitter float64) NextHeartbeat {
	if err == nil {
		after := time.Duration(min(next, 3600)) * time.Second
		if next <= 0 {
			after = defaultHeartbeat
		}
		after = min(max(after, minHeartbeat), maxHeartbeat)
		return NextHeartbeat{After: after - after/10 + time.Duration(jitter*float64(after/5))}
	}
	var p *api.Problem
	msg := ""
	if errors.As(err, &p) {
		switch {
		case isCredentialRejected(p):
			if failures == 0 {
				msg = fmt.Sprintf("the control plane rejected this machine's credential (%s); leaving the machine unchanged and retrying every few minutes", p.Error())
			}
			return NextHeartbeat{rejectedRetryInterval + time.Duration(jitter*float64(rejectedRetryInterval)), msg}
		case p.Code == api.CodeTooMany, p.Code == api.CodeUnavailable:
			if p.RetryAfter > 0 {
				after := min(time.Duration(min(p.RetryAfter, 3600))*time.Second, maxHeartbeat)
				return NextHeartbeat{after + time.Duration(jitter*float64(after)), msg}
			}
		}
	}
	if failures == 0 {
		msg = fmt.Sprintf("request to the control plane failed, retrying: %v", err)
	}
	limit := backoff.Delay(minBackoff, maxBackoff, failures)
	return NextHeartbeat{minHeartbeat + time.Duration(jitter*float64(limit)), msg}
}

// isCredentialRejected reports whether p rejects the credential rather than the
// request.
func isCredentialRejected(p *api.Problem) bool {
	return p.Code == api.CodeUnauthenticated || p.Code == api.CodeForbidden || p.Code == api.CodeGone
}
