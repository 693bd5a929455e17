package httpapi_test

import "muster.internal/api"

func (s session) Webhooks(ctx) ([]api.Webhook, error) {
	return fakeResult[[]api.Webhook](s.f, "Webhooks")
}
func (s session) Webhook(_ ctx, name string) (api.Webhook, error) {
	return fakeResult[api.Webhook](s.f, "Webhook", name)
}
func (s session) AddWebhook(_ ctx, r api.AddWebhookRequest) (api.CreatedWebhook, error) {
	return fakeResult[api.CreatedWebhook](s.f, "AddWebhook", r)
}
func (s session) RemoveWebhook(_ ctx, name string) error {
	return s.f.recordCall("RemoveWebhook", name)
}
func (s session) TestWebhook(_ ctx, name string) (api.WebhookDelivery, error) {
	return fakeResult[api.WebhookDelivery](s.f, "TestWebhook", name)
}
func (s session) WebhookDeliveries(_ ctx, f api.WebhookDeliveryFilter) (api.Page[api.WebhookDelivery], error) {
	return fakeResult[api.Page[api.WebhookDelivery]](s.f, "WebhookDeliveries", f)
}
func (s session) WebhookDelivery(_ ctx, name string, number int64) (api.WebhookDelivery, error) {
	return fakeResult[api.WebhookDelivery](s.f, "WebhookDelivery", name, number)
}
func (s session) RedeliverWebhook(_ ctx, name string, number int64) (api.WebhookDelivery, error) {
	return fakeResult[api.WebhookDelivery](s.f, "RedeliverWebhook", name, number)
}
