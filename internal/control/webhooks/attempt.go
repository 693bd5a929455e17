package webhooks

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"muster.internal/api"
)

// findDue returns the names of the webhooks that have events to queue or to send. In recovery mode it leaves
// out the modules' on_expunge URLs, which are called when a placement is lost.
func (s *Service) findDue(ctx context.Context) (map[string]struct{}, error) {
	now := s.Now()
	withHooks := s.History.CheckNotRecovering(ctx) == nil
	names, err := s.WebhooksDue(ctx, now, withHooks)
	due := map[string]struct{}{}
	for _, name := range names {
		due[name] = struct{}{}
	}
	return due, err
}

// work delivers one webhook's events and logs a failure. Each webhook runs it in a goroutine of its own, so
// a slow receiver delays only its own events.
func (s *Service) work(ctx context.Context, name string, _ struct{}) {
	err := s.DeliverEvents(ctx, name)
	wasRemoved := api.IsCode(err, api.CodeNotFound)
	if err != nil && ctx.Err() == nil && !wasRemoved {
		s.Log.Warn("cannot update a webhook's deliveries; will retry", "webhook", name, "error", err)
	}
}

// Values of the label "result" of muster_webhook_attempts_total.
const (
	webhookSuccess = "success"
	webhookFailure = "failure"
)

// DeliverEvents queues and sends one webhook's events until none is due.
func (s *Service) DeliverEvents(ctx context.Context, name string) error {
	if err := s.QueueWebhookEvents(ctx, s.Now(), name); err != nil {
		return err
	}
	for {
		a, err := s.LeaseWebhook(ctx, s.Now(), name)
		if err != nil {
			return err
		}
		if a == nil {
			return nil
		}
		if a.HookBody != nil {
			// This is a call of a module's on_expunge URL. Such calls wait during recovery mode, which
			// may have begun since this worker started.
			recovering, err := s.History.Recovering(ctx)
			if err != nil {
				return err
			}
			if recovering {
				return nil
			}
		}

		start := time.Now()
		var status int
		var failure error
		renew := func(ctx context.Context, now time.Time) (bool, error) {
			return s.RenewWebhookLease(ctx, now, a)
		}
		held := s.WhileLeased(ctx, renew, func(ctx context.Context) { status, failure = s.sendEvent(ctx, a) })
		if !held || ctx.Err() != nil {
			return nil // the result is not recorded, so the event is sent again when the lease expires
		}

		result := webhookSuccess
		if failure != nil {
			result = webhookFailure
			s.Log.Warn("cannot deliver an event to a webhook",
				"webhook", name, "delivery", a.Delivery.Number, "attempt", a.Delivery.Attempts+1, "error", failure)
		}
		s.webhookAttempts.WithLabelValues(result).Inc()
		if err := s.RecordWebhookResult(ctx, s.Now(), a, Result{Status: status, Duration: time.Since(start), Err: failure}); err != nil {
			return err
		}
	}
}

// sendEvent posts an event to its webhook once, and returns the HTTP status if there was a response.
func (s *Service) sendEvent(ctx context.Context, a *Attempt) (int, error) {
	if a.HookBody != nil {
		return s.sendHookCall(ctx, a)
	}
	if a.Delivery.Payload == nil {
		return 0, fmt.Errorf("event %d has been archived; read it with muster audit export", a.Delivery.EventID)
	}
	endpoint, err := s.WebhookEndpoint(a)
	if err != nil {
		return 0, err
	}
	body, err := json.Marshal(a.Delivery.Payload)
	if err != nil {
		return 0, err
	}
	return s.sender.Post(ctx, endpoint.URL, signatureHeaders(endpoint.Key, a.Delivery.MessageID, s.Now(), body), body)
}

// sendHookCall is sendEvent for a call of a module's on_expunge URL. The request is signed only if the
// secret named by hookSigningSecret is set.
func (s *Service) sendHookCall(ctx context.Context, a *Attempt) (int, error) {
	endpoint, err := s.WebhookEndpoint(a)
	if err != nil {
		return 0, err
	}
	secret, err := s.secrets.SecretValue(ctx, hookSigningSecret)
	if err != nil {
		return 0, err
	}
	header := http.Header{}
	if secret != "" {
		header = signatureHeaders(hookKey(secret), a.Delivery.MessageID, s.Now(), a.HookBody)
	}
	header.Set(hookIDHeader, a.Delivery.MessageID)
	return s.sender.Post(ctx, endpoint.URL, header, a.HookBody)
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
