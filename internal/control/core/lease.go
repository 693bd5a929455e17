package core

import (
	"context"
	"sync"
	"time"

	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// WhileLeased calls work, and calls renew periodically to extend the lease on that work. If renew
// reports that another replica has taken over, it cancels work's context and returns false.
//
// Because it is renewed, the lease can be much shorter than the work takes. A replica that hangs
// therefore soon loses the lease.
func (c *Core) WhileLeased(ctx context.Context, renew func(context.Context, time.Time) (held bool, err error), work func(context.Context)) (held bool) {
	working, cancel := context.WithCancel(ctx)
	defer cancel() // stops the renewals if work panics
	var renewing sync.WaitGroup
	held = true
	safego.Go(&renewing, func() {
		for held && ctxtime.Sleep(working, store.WorkLease/4) == nil {
			stillHeld, err := renew(ctx, c.Now())
			if err != nil {
				// Package db has logged the error. If the lease runs out, the work is at worst done twice.
				continue
			}
			if !stillHeld {
				held = false
				cancel()
			}
		}
	})
	work(working)
	cancel()
	renewing.Wait()
	return held
}
