package control

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/control/webhooks"
)

func (s session) Webhooks(ctx context.Context) ([]api.Webhook, error) { return s.store.Webhooks(ctx) }

func (s session) Webhook(ctx context.Context, name string) (api.Webhook, error) {
	return s.store.Webhook(ctx, name)
}

// AddWebhook checks the target so that a mistake is reported at once. The sender checks it
// again for every connection.
func (s session) AddWebhook(ctx context.Context, r api.AddWebhookRequest) (api.CreatedWebhook, error) {
	if err := r.Validate(); err != nil {
		return api.CreatedWebhook{}, err
	}
	if err := webhooks.CheckKinds(r.Kinds); err != nil {
		return api.CreatedWebhook{}, err
	}
	u, err := egress.ParseURL(r.URL)
	if err == nil {
		err = s.webhookSender.CheckHost(ctx, u.Hostname())
	}
	if err != nil {
		return api.CreatedWebhook{}, api.Invalid("url", "%v", err)
	}
	return s.store.SaveWebhook(ctx, s.now(), s.by, r)
}

func (s session) RemoveWebhook(ctx context.Context, name string) error {
	return s.store.RemoveWebhook(ctx, s.now(), s.by, name)
}

func (s session) TestWebhook(ctx context.Context, name string) (api.WebhookDelivery, error) {
	return s.store.TestWebhook(ctx, s.now(), s.by, name)
}

func (s session) WebhookDeliveries(ctx context.Context, f api.WebhookDeliveryFilter) (api.Page[api.WebhookDelivery], error) {
	return s.store.WebhookDeliveries(ctx, f)
}

func (s session) WebhookDelivery(ctx context.Context, name string, number int64) (api.WebhookDelivery, error) {
	return s.store.WebhookDelivery(ctx, name, number)
}

func (s session) RedeliverWebhook(ctx context.Context, name string, number int64) (api.WebhookDelivery, error) {
	return s.store.RedeliverWebhook(ctx, s.now(), s.by, name, number)
}
