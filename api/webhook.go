package api

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"time"
)

// WebhookService manages event webhooks, which post changes from the audit log to other systems. It
// does not cover the HTTP requests that are sent for a module's on_expunge hook; see HookCall for those.
type WebhookService interface {
	// Webhooks returns all webhooks, sorted by name. There are at most MaxWebhooks.
	Webhooks(ctx context.Context) ([]Webhook, error)
	// AddWebhook creates a webhook, which receives the events from then on. Only this response
	// contains the signing secret.
	AddWebhook(ctx context.Context, r AddWebhookRequest) (CreatedWebhook, error)
	// RemoveWebhook deletes a webhook and its deliveries, including pending ones.
	RemoveWebhook(ctx context.Context, name string) error
	// TestWebhook queues a WebhookTestKind event for one webhook, whichever kinds it subscribes to.
	// The delivery is attempted once.
	TestWebhook(ctx context.Context, name string) (WebhookDelivery, error)
	// WebhookDeliveries returns one page of a webhook's deliveries, newest first.
	WebhookDeliveries(ctx context.Context, f WebhookDeliveryFilter) (Page[WebhookDelivery], error)
	// WebhookDelivery returns one delivery with its payload.
	WebhookDelivery(ctx context.Context, name string, number int64) (WebhookDelivery, error)
	// RedeliverWebhook queues a delivery again, with the same message ID. Its attempts are
	// counted from zero.
	RedeliverWebhook(ctx context.Context, name string, number int64) (WebhookDelivery, error)
}

// The operations of WebhookService.
var (
	OpWebhooks = &Operation{
		Route: "GET /v1/webhooks", Actions: []Action{ActWebhookRead},
		ID: "list-webhooks", Summary: "List event webhooks, without their URLs and secrets",
	}
	OpAddWebhook = &Operation{
		Route: "POST /v1/webhooks", Actions: []Action{ActWebhookManage},
		ID: "add-webhook", Summary: "Add an event webhook; the signing secret is returned only once",
		Status: 201,
	}
	OpRemoveWebhook = &Operation{
		Route: "DELETE /v1/webhooks/{name}", Actions: []Action{ActWebhookManage}, DryRun: true,
		ID: "remove-webhook", Summary: "Delete an event webhook and its deliveries",
	}
	OpTestWebhook = &Operation{
		Route: "POST /v1/webhooks/{name}/test", Actions: []Action{ActWebhookManage},
		ID: "test-webhook", Summary: "Queue a test event, which is attempted once",
		Status: 202,
	}
	// OpWebhookDeliveries needs the permission to read the audit log, because deliveries reveal
	// audit entries.
	OpWebhookDeliveries = &Operation{
		Route: "GET /v1/webhooks/{name}/deliveries", Actions: []Action{ActAuditRead},
		ID: "list-webhook-deliveries", Summary: "List a webhook's deliveries, newest first",
	}
	OpWebhookDelivery = &Operation{
		Route: "GET /v1/webhooks/{name}/deliveries/{number}", Actions: []Action{ActAuditRead},
		ID: "get-webhook-delivery", Summary: "Get a delivery and its payload",
		Params: Params{"number": deliveryNumberParam},
	}
	OpRedeliverWebhook = &Operation{
		Route: "POST /v1/webhooks/{name}/deliveries/{number}/redeliver", Actions: []Action{ActWebhookManage},
		ID: "redeliver-webhook", Summary: "Queue a delivery again",
		Status: 202,
		Params: Params{"number": deliveryNumberParam},
	}
)

const deliveryNumberParam = `path:"number" minimum:"1"`

// Limits on webhooks.
const (
	MaxWebhooks      = 32
	MaxWebhookKinds  = 32
	MaxWebhookURLLen = 2048
	// WebhookQueueLimit is the number of pending deliveries at which no more events are queued for a
	// webhook. Later events wait in the audit log until the queue has room.
	WebhookQueueLimit = 500
)

// WebhookTestKind is the kind of the event that TestWebhook sends.
const WebhookTestKind = "webhook.test"

// A Webhook describes a receiver of events without revealing its URL or signing secret.
type Webhook struct {
	Name string `json:"name"`
	// Receiver is the scheme and host of the URL. The rest is hidden because it may contain
	// credentials.
	Receiver  string    `json:"receiver"`
	Kinds     []string  `json:"kinds,omitempty"` // event kinds or prefixes; empty means all
	CreatedAt time.Time `json:"created_at"`
	CreatedBy string    `json:"created_by"`
	// Pending and Failed count the webhook's pending and failed deliveries. Failed does not count the
	// deliveries of test events.
	Pending int `json:"pending"`
	Failed  int `json:"failed"`
	// Failures counts the failed attempts since the last successful attempt, and Error is the cause
	// of the latest failure.
	Failures    int        `json:"consecutive_failures"`
	Error       string     `json:"error,omitempty"`
	DeliveredAt *time.Time `json:"delivered_at,omitempty"` // the last successful attempt
}

// Failing reports whether the receiver has failed often enough in a row to need attention.
func (w Webhook) Failing() bool { return w.Failures >= failingAfter }

// failingAfter is the number of failures in a row after which a webhook needs attention.
const failingAfter = 3

// Matches reports whether w subscribes to events of a kind. It is always false for WebhookTestKind,
// because a test event is sent only to the webhook under test.
func (w Webhook) Matches(kind string) bool {
	if kind == WebhookTestKind {
		return false
	}
	return len(w.Kinds) == 0 || slices.ContainsFunc(w.Kinds, func(prefix string) bool { return strings.HasPrefix(kind, prefix) })
}

// AddWebhookRequest describes a new webhook.
type AddWebhookRequest struct {
	Name string `json:"name"`
	// URL is an http or https URL. A user name and password in it are sent as basic
	// authentication.
	URL   string   `json:"url"`
	Kinds []string `json:"kinds,omitempty"` // event kinds or prefixes; empty means all
}

var (
	webhookName     = regexp.MustCompile(`^[a-z][a-z0-9-]{0,47}$`)
	eventKindPrefix = regexp.MustCompile(`^[a-z][a-z0-9_.-]{0,127}$`)
)

// Validate returns a CodeInvalid problem if the name or a kind is invalid, or the URL is too
// long. The message quotes no value, because the caller may have put the URL, which can contain
// credentials, in the wrong field.
func (r AddWebhookRequest) Validate() error {
	switch {
	case !webhookName.MatchString(r.Name):
		return Invalid("name", "a webhook name must be at most 48 lowercase letters, digits and hyphens, starting with a letter")
	case len(r.URL) > MaxWebhookURLLen:
		return Invalid("url", "must be at most %d bytes long", MaxWebhookURLLen)
	case len(r.Kinds) > MaxWebhookKinds:
		return Invalid("kinds", "a webhook can have at most %d kinds; use prefixes such as node", MaxWebhookKinds)
	case slices.ContainsFunc(r.Kinds, func(k string) bool { return !eventKindPrefix.MatchString(k) }):
		return Invalid("kinds", "each must be an event kind or a prefix of one, without wildcards, such as node.outage_began or rollout")
	}
	return nil
}

// A CreatedWebhook is a webhook with its signing secret, which cannot be retrieved again.
type CreatedWebhook struct {
	Webhook
	Secret string `json:"secret"` // "whsec_" followed by base64, as in the Standard Webhooks specification
}

// DeliveryState is the state of a webhook delivery.
type DeliveryState string

const (
	DeliveryPending   DeliveryState = "pending"
	DeliveryDelivered DeliveryState = "delivered"
	DeliveryFailed    DeliveryState = "failed" // no attempts remain
)

// DeliveryStates lists every state of a webhook delivery.
var DeliveryStates = []DeliveryState{DeliveryPending, DeliveryDelivered, DeliveryFailed}

// A WebhookDelivery is the sending of one event to one webhook.
type WebhookDelivery struct {
	Number    int64         `json:"number"`     // counts from 1 for each webhook
	MessageID string        `json:"message_id"` // the webhook-id header, the same in every attempt
	EventID   int64         `json:"event_id"`   // the sequence number of the event's audit entry
	Kind      string        `json:"kind"`
	Subject   string        `json:"subject"`
	State     DeliveryState `json:"state"`
	CreatedAt time.Time     `json:"created_at"`
	Attempts  int           `json:"attempts"`
	// AttemptedAt, Status, Duration and Error describe the latest attempt. Status is the HTTP
	// status, or 0 if there was no response.
	AttemptedAt *time.Time `json:"attempted_at,omitempty"`
	Status      int        `json:"status,omitempty"`
	Duration    int64      `json:"duration_ms,omitempty"`
	Error       string     `json:"error,omitempty"`
	RetryAt     *time.Time `json:"retry_at,omitempty"` // the earliest time of the next attempt
	// Payload is the request body that is sent to the receiver. It is nil in a list of deliveries.
	Payload *WebhookPayload `json:"payload,omitempty"`
}

// A WebhookPayload is the body that a webhook receives, in the structure that Standard
// Webhooks recommends.
type WebhookPayload struct {
	Type      string    `json:"type"` // the event's kind
	Timestamp time.Time `json:"timestamp"`
	Data      FeedEvent `json:"data"`
}

// A WebhookDeliveryFilter selects a webhook's deliveries. Its paging cursor is a delivery's Number.
type WebhookDeliveryFilter struct {
	Paging
	Webhook string        `path:"name" maxLength:"64"`
	State   DeliveryState `query:"state" enum:"pending,delivered,failed"`
}

// FindWebhook returns the webhook with the given name, or a CodeNotFound problem.
func FindWebhook(ctx context.Context, s WebhookService, name string) (Webhook, error) {
	all, err := s.Webhooks(ctx)
	if err != nil {
		return Webhook{}, err
	}
	for _, w := range all {
		if w.Name == name {
			return w, nil
		}
	}
	return Webhook{}, NoWebhook(name)
}

// NoWebhook returns the problem for a name that no webhook has.
func NoWebhook(name string) error {
	return Problemf(CodeNotFound, "there is no webhook %.48q; see muster webhook ls", name)
}
