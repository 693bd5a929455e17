package control

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"sync"
	"time"

	"muster.internal/internal/control/fleet/planning"
)

// hookTimeout limits one webhook call.
const hookTimeout = 15 * time.Second

// hookIDHeader carries the call ID, which lets receivers detect duplicates.
const hookIDHeader = "Muster-Hook-Id"

// webhookClient does not follow redirects.
var webhookClient = &http.Client{CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}

// ProcessHooks calls the webhooks that are due, in parallel. Several replicas may call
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
				c.log.Warn("cannot record the result of a webhook; it will be called again", "call", call.ID, "error", err)
			}
		})
	}
	all.Wait()
	return nil
}

func (c *Control) processHook(ctx context.Context, call planning.HookCall) error {
	taken, err := c.store.LeaseHook(ctx, c.now(), call)
	if err != nil || !taken {
		return err
	}
	failure := callHook(ctx, call)
	if ctx.Err() != nil {
		return nil // retried when the lease expires
	}
	return c.store.RecordHookResult(ctx, c.now(), call, failure)
}

// callHook posts the event. Errors include only the URL's host, because the rest may
// contain a token.
func callHook(ctx context.Context, call planning.HookCall) error {
	ctx, cancel := context.WithTimeout(ctx, hookTimeout)
	defer cancel()
	q, err := http.NewRequestWithContext(ctx, http.MethodPost, call.URL, bytes.NewReader(call.Body))
	if err != nil {
		return fmt.Errorf("cannot parse the webhook URL")
	}
	q.Header.Set("Content-Type", "application/json")
	q.Header.Set(hookIDHeader, call.ID)
	r, err := webhookClient.Do(q)
	if err != nil {
		return fmt.Errorf("%s did not respond", q.URL.Host)
	}
	defer r.Body.Close()
	_, _ = io.Copy(io.Discard, io.LimitReader(r.Body, 64<<10))
	if r.StatusCode/100 != 2 {
		return fmt.Errorf("%s returned %s", q.URL.Host, r.Status)
	}
	return nil
}
