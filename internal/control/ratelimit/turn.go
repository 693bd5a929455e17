package ratelimit

import (
	"context"
	"errors"
	"time"

	"muster.internal/api"
)

// TurnTimeout limits a request's wait in a queue. It leaves time to finish the request before our clients give up.
const TurnTimeout = 20 * time.Second

// AwaitTurn acquires a slot for an API request. If none becomes free within TurnTimeout, the error tells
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
