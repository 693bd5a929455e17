package httpapi

import (
	"context"
	"net/http"

	"muster.internal/api"
)

// registerWebhookRoutes registers the routes of api.WebhookService. Deliveries reveal audit
// entries, so reading them needs the same permission as the audit log.
func (a *API) registerWebhookRoutes() {
	type webhook struct {
		Name string `path:"name" maxLength:"64"`
	}
	type delivery struct {
		Name   string `path:"name" maxLength:"64"`
		Number int64  `path:"number" minimum:"1"`
	}
	handleJSON(a, op{method: get, path: "/v1/webhooks", id: "list-webhooks", summary: "List event webhooks, without their URLs and secrets", actions: anyOf(api.ActWebhookRead)},
		func(ctx context.Context, s Session, _ *noInput) (list[api.Webhook], error) {
			return newList(s.Webhooks(ctx))
		})
	handleJSON(a, op{method: post, path: "/v1/webhooks", id: "add-webhook", summary: "Add an event webhook; the signing secret is returned only once", actions: anyOf(api.ActWebhookManage), status: http.StatusCreated},
		func(ctx context.Context, s Session, in *body[api.AddWebhookRequest]) (api.CreatedWebhook, error) {
			return s.AddWebhook(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/webhooks/{name}", id: "get-webhook", summary: "Get an event webhook", actions: anyOf(api.ActWebhookRead)},
		func(ctx context.Context, s Session, in *webhook) (api.Webhook, error) { return s.Webhook(ctx, in.Name) })
	handleNoContent(a, op{method: remove, path: "/v1/webhooks/{name}", id: "remove-webhook", dryRun: true, summary: "Delete an event webhook and its deliveries", actions: anyOf(api.ActWebhookManage)},
		func(ctx context.Context, s Session, in *webhook) error { return s.RemoveWebhook(ctx, in.Name) })
	handleJSON(a, op{method: post, path: "/v1/webhooks/{name}/test", id: "test-webhook", summary: "Queue a test event, which is attempted once", actions: anyOf(api.ActWebhookManage), status: http.StatusAccepted},
		func(ctx context.Context, s Session, in *webhook) (api.WebhookDelivery, error) {
			return s.TestWebhook(ctx, in.Name)
		})
	handleList(a, op{method: get, path: "/v1/webhooks/{name}/deliveries", id: "list-webhook-deliveries", summary: "List a webhook's deliveries, newest first", actions: anyOf(api.ActAuditRead)}, Session.WebhookDeliveries)
	handleJSON(a, op{method: get, path: "/v1/webhooks/{name}/deliveries/{number}", id: "get-webhook-delivery", summary: "Get a delivery and its payload", actions: anyOf(api.ActAuditRead)},
		func(ctx context.Context, s Session, in *delivery) (api.WebhookDelivery, error) {
			return s.WebhookDelivery(ctx, in.Name, in.Number)
		})
	handleJSON(a, op{method: post, path: "/v1/webhooks/{name}/deliveries/{number}/redeliver", id: "redeliver-webhook", summary: "Queue a delivery again", actions: anyOf(api.ActWebhookManage), status: http.StatusAccepted},
		func(ctx context.Context, s Session, in *delivery) (api.WebhookDelivery, error) {
			return s.RedeliverWebhook(ctx, in.Name, in.Number)
		})
}
