package ratelimit

import (
	"context"
	"errors"
	"time"

	"muster.internal/api"
)

// TurnTimeout limits a request's wait in a queue. It leaves time to finish the request before our clients give up.
const TurnTimeout = 20 * time.Second

// AwaitTurn is Acquire for a request. If no slot becomes free in time, it returns a problem that tells
// the client to retry.
func (q *Queue) AwaitTurn(ctx context.Context, key string) error {
	err := q.Acquire(ctx, key, TurnTimeout)
	if errors.Is(err, ErrQueueTimeout) {
		p := api.Problemf(api.CodeUnavailable, "too many such requests are in progress; retry shortly")
		p.RetryAfter = 1
		return p
	}
	return err
}
