package core

import (
	"context"
	"sync"
	"time"

	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// WhileLeased calls work and renews its lease meanwhile. It cancels work's context if renew
// reports that another replica has taken over, and reports whether the lease is still held.
//
// Renewal lets a lease be shorter than its work, so that a frozen replica soon loses it.
func (c *Core) WhileLeased(ctx context.Context, renew func(context.Context, time.Time) (held bool, err error), work func(context.Context)) (held bool) {
	working, cancel := context.WithCancel(ctx)
	defer cancel() // or the lease of work that panics would be renewed forever
	var renewing sync.WaitGroup
	held = true
	safego.Go(&renewing, func() {
		for held && ctxtime.Sleep(working, store.WorkLease/4) == nil {
			// After an error, which the database has logged, the work is at worst done twice.
			if still, err := renew(ctx, c.Now()); err == nil && !still {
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
