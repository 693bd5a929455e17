package client

import (
	"context"

	"muster.internal/api"
)

func (c *Client) Webhooks(ctx context.Context) ([]api.Webhook, error) {
	return fetchList[api.Webhook](ctx, c, get("/v1/webhooks"))
}

func (c *Client) Webhook(ctx context.Context, name string) (api.Webhook, error) {
	return fetch[api.Webhook](ctx, c, get("/v1/webhooks", name))
}

func (c *Client) AddWebhook(ctx context.Context, r api.AddWebhookRequest) (api.CreatedWebhook, error) {
	return fetch[api.CreatedWebhook](ctx, c, postOnce(r, "/v1/webhooks"))
}

func (c *Client) RemoveWebhook(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/webhooks", name))
}

func (c *Client) TestWebhook(ctx context.Context, name string) (api.WebhookDelivery, error) {
	return fetch[api.WebhookDelivery](ctx, c, postOnce(nil, "/v1/webhooks", name, "test"))
}

func (c *Client) WebhookDeliveries(ctx context.Context, f api.WebhookDeliveryFilter) (api.Page[api.WebhookDelivery], error) {
	return fetch[api.Page[api.WebhookDelivery]](ctx, c, get("/v1/webhooks", f.Webhook, "deliveries").withFilter(f))
}

func (c *Client) WebhookDelivery(ctx context.Context, name string, number int64) (api.WebhookDelivery, error) {
	return fetch[api.WebhookDelivery](ctx, c, get("/v1/webhooks", name, "deliveries", formatInt(number)))
}

func (c *Client) RedeliverWebhook(ctx context.Context, name string, number int64) (api.WebhookDelivery, error) {
	return fetch[api.WebhookDelivery](ctx, c, postOnce(nil, "/v1/webhooks", name, "deliveries", formatInt(number), "redeliver"))
}
