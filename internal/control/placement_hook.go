package control

import (
	"context"
	"encoding/base64"
	"net/http"
	"strings"
	"sync"

	"muster.internal/internal/control/planning"
)

// hookIDHeader carries the call ID, which lets receivers detect duplicates.
const hookIDHeader = "Muster-Hook-Id"

// hookSigningSecret names the secret with which hook calls are signed, if it is set.
const hookSigningSecret = "hook_signing_key"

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
		failure = c.sendHook(ctx, call)
	})
	if !held || ctx.Err() != nil {
		return nil // retried when the lease expires
	}
	return c.store.RecordHookResult(ctx, c.now(), call, failure)
}

func (c *Control) sendHook(ctx context.Context, call planning.HookCall) error {
	secret, err := c.store.SecretValue(ctx, hookSigningSecret)
	if err != nil {
		return err
	}
	header := http.Header{}
	if secret != "" {
		header = signatureHeaders(hookKey(secret), call.ID, c.now(), call.Body)
	}
	header.Set(hookIDHeader, call.ID)
	_, err = c.webhookSender.Post(ctx, call.URL, header, call.Body)
	return err
}

// hookKey decodes a secret in the format of Standard Webhooks. Any other text is itself the key.
func hookKey(secret string) []byte {
	encoded, prefixed := strings.CutPrefix(secret, "whsec_")
	if key, err := base64.StdEncoding.DecodeString(encoded); prefixed && err == nil {
		return key
	}
	return []byte(secret)
}
