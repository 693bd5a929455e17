package nodeclient

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/sys/ctxtime"
)

// A SystemClock is a Clock that runs in real time.
type SystemClock struct {
	Boot   string               // identifies the machine's current boot
	Uptime func() time.Duration // returns the time since that boot
}

// NewSystemClock returns the clock of a machine that boots now.
func NewSystemClock(boot string) SystemClock {
	bootedAt := time.Now()
	return SystemClock{Boot: boot, Uptime: func() time.Duration { return time.Since(bootedAt) }}
}

func (c SystemClock) Moment() agent.Moment {
	return agent.Moment{Wall: time.Now(), Boot: c.Boot, Up: c.Uptime()}
}

func (SystemClock) Rand() float64 { return rand.Float64() }

func (SystemClock) Sleep(ctx context.Context, d time.Duration) error { return ctxtime.Sleep(ctx, d) }

func (SystemClock) WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, d)
}

func (SystemClock) Go(ctx context.Context, run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { run(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}
