package control

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/webhooks"
)

// runWebhooks delivers events until ctx is done. Each webhook with work gets a goroutine
// that later ticks do not wait for, so a slow receiver delays only its own events.
func (c *Control) runWebhooks(ctx context.Context) {
	var workers sync.WaitGroup
	defer workers.Wait()
	var busy sync.Map // the names of the webhooks that have a goroutine
	c.runEveryTick(ctx, func(ctx context.Context) error {
		due, err := c.store.WebhooksDue(ctx, c.now())
		for _, name := range due {
			if _, running := busy.LoadOrStore(name, true); running {
				continue
			}
			workers.Go(func() {
				defer busy.Delete(name)
				err := c.deliverEvents(ctx, name)
				if err != nil && ctx.Err() == nil && !api.IsCode(err, api.CodeNotFound) { // not found: it was removed
					c.log.Warn("cannot update a webhook's deliveries; will retry", "webhook", name, "error", err)
				}
			})
		}
		return err
	}, "cannot load webhooks; will retry")
}

// deliverEvents queues and sends one webhook's events until none is due.
func (c *Control) deliverEvents(ctx context.Context, name string) error {
	if err := c.store.QueueWebhookEvents(ctx, c.now(), name); err != nil {
		return err
	}
	for {
		a, err := c.store.LeaseWebhook(ctx, c.now(), name)
		if err != nil || a == nil {
			return err
		}
		start := time.Now()
		var status int
		var failure error
		renew := func(ctx context.Context, now time.Time) (bool, error) { return c.store.RenewWebhookLease(ctx, now, a) }
		held := c.whileLeased(ctx, renew, func(ctx context.Context) { status, failure = c.sendEvent(ctx, a) })
		if !held || ctx.Err() != nil {
			return nil // sent again when the lease expires
		}
		result := webhookSuccess
		if failure != nil {
			result = webhookFailure
			c.log.Warn("cannot deliver an event to a webhook", "webhook", name, "delivery", a.Delivery.Number, "attempt", a.Delivery.Attempts+1, "error", failure)
		}
		c.metrics.webhookAttempts.WithLabelValues(result).Inc()
		if err := c.store.RecordWebhookResult(ctx, c.now(), a, webhooks.Result{Status: status, Duration: time.Since(start), Err: failure}); err != nil {
			return err
		}
	}
}

// sendEvent makes one attempt and returns the HTTP status, if there was a response.
func (c *Control) sendEvent(ctx context.Context, a *webhooks.Attempt) (int, error) {
	if a.Delivery.Payload == nil {
		return 0, fmt.Errorf("event %d has been archived; read it with muster audit export", a.Delivery.EventID)
	}
	endpoint, err := c.store.WebhookEndpoint(a)
	if err != nil {
		return 0, err
	}
	body, err := json.Marshal(a.Delivery.Payload)
	if err != nil {
		return 0, err
	}
	return c.webhookSender.Post(ctx, endpoint.URL, signatureHeaders(endpoint.Key, a.Delivery.MessageID, c.now(), body), body)
}

// signatureHeaders returns the headers of the symmetric scheme of Standard Webhooks 1.0.0.
func signatureHeaders(key []byte, messageID string, now time.Time, body []byte) http.Header {
	timestamp := strconv.FormatInt(now.Unix(), 10)
	mac := hmac.New(sha256.New, key)
	fmt.Fprintf(mac, "%s.%s.%s", messageID, timestamp, body)
	return http.Header{
		"Webhook-Id":        {messageID},
		"Webhook-Timestamp": {timestamp},
		"Webhook-Signature": {"v1," + base64.StdEncoding.EncodeToString(mac.Sum(nil))},
	}
}
