package orderjob

import (
	"context"
	"time"

	"muster.internal/internal/host/agent"
)

// A Clock is the part of nodeclient.Clock through which a Runner waits and starts its goroutine, so that a
// simulation can run it deterministically.
type Clock interface {
	Moment() agent.Moment
	Sleep(ctx context.Context, d time.Duration) error
	Go(ctx context.Context, run func(context.Context)) (stop func())
}
