package control

import (
	"context"
	"net/http"
	"sync"

	"muster.internal/internal/control/fleet/planning"
)

// hookIDHeader carries the call ID, which lets receivers detect duplicates.
const hookIDHeader = "Muster-Hook-Id"

// ProcessHooks makes the hook calls that are due, in parallel. Several replicas may call
// it at once, because each call is leased.
func (c *Control) ProcessHooks(ctx context.Context) error {
	due, err := c.store.HooksDue(ctx, c.now())
	if err != nil {
		return err
	}
	var all sync.WaitGroup
	for _, call := range due {
		all.Go(func() {
			if err := c.processHook(ctx, call); err != nil && ctx.Err() == nil {
				c.log.Warn("cannot record the result of a hook call; it will be repeated", "call", call.ID, "error", err)
			}
		})
	}
	all.Wait()
	return nil
}

func (c *Control) processHook(ctx context.Context, call planning.HookCall) error {
	now := c.now()
	taken, err := c.store.LeaseHook(ctx, now, call)
	if err != nil || !taken {
		return err
	}
	var failure error
	held := c.whileLeased(ctx, c.store.HookLeaseRenewer(call, now), func(ctx context.Context) {
		_, failure = c.hookSender.Post(ctx, call.URL, http.Header{hookIDHeader: {call.ID}}, call.Body)
	})
	if !held || ctx.Err() != nil {
		return nil // retried when the lease expires
	}
	return c.store.RecordHookResult(ctx, c.now(), call, failure)
}
