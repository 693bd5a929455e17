package console

import (
	"context"
	"encoding/json"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func webhookKinds(w api.Webhook) value {
	if len(w.Kinds) == 0 {
		return text("All events")
	}
	return chips(w.Kinds...)
}

func webhooksPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("webhook-add").primary())
	webhooks, err := r.api.Webhooks(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(
		empty{
			Title:   "No webhooks",
			Text:    "A webhook posts the fleet's events to another system, as signed requests.",
			Command: "muster webhook add NAME URL",
		},
		"Webhook", "State", "Events", "Pending", "Failed", "Last delivery",
	)
	for _, w := range webhooks {
		t.add(
			w.Name,
			link(w.Name, href("/webhooks", w.Name)).withDetail(w.Receiver),
			labelBadge(display.Webhook(w)),
			webhookKinds(w),
			number(w.Pending),
			number(w.Failed),
			at(orZero(w.DeliveredAt)),
		).withMenu(r.button("webhook-test", "name", w.Name), r.button("webhook-rm", "name", w.Name))
	}
	return p.add(newCard("", t)), nil
}

func webhookPage(r *request) (*page, error) {
	w, err := api.FindWebhook(r.ctx, r.api, r.PathValue("name"))
	if err != nil {
		return nil, err
	}
	p := &page{
		Parent:   link("Webhooks", "/webhooks"),
		Title:    w.Name,
		Status:   []value{labelBadge(display.Webhook(w))},
		Subtitle: w.Receiver,
		Buttons:  []button{r.button("webhook-test", "name", w.Name)},
		Menu:     []button{r.button("webhook-rm", "name", w.Name)},
	}
	if w.Failures > 0 {
		p.add(notice{
			Tone:  display.Danger,
			Title: api.Count(w.Failures, "failed attempt") + " since the last success",
			Text:  w.Error,
		})
	}
	p.add(newCard("", properties{
		{"Events", webhookKinds(w)},
		{"Pending", number(w.Pending)},
		{"Failed", number(w.Failed)},
		{"Last delivery", at(orZero(w.DeliveredAt))},
		{"Added", changedBy(w.CreatedAt, w.CreatedBy)},
	}))
	p.add(r.filters(field{
		Name:        "state",
		Label:       "State",
		Placeholder: "Any state",
		Options:     choicesOf(api.DeliveryStates...),
	}))
	deliveries, err := r.api.WebhookDeliveries(r.ctx, api.WebhookDeliveryFilter{
		Paging:  r.paging(),
		Webhook: w.Name,
		State:   api.DeliveryState(r.query("state")),
	})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{Title: "No deliveries", Text: "No matching event has happened recently."}, "state"),
		"Delivery", "Event", "State", "Attempts", "Last result", "Queued",
	)
	for _, d := range deliveries.Items {
		n := strconv.FormatInt(d.Number, 10)
		t.add(
			n,
			link(n, href("/webhooks", w.Name, n)),
			mono(d.Kind).withDetail(d.Subject),
			badge(d.State),
			number(d.Attempts),
			attemptResult(d),
			at(d.CreatedAt),
		).withMenu(r.button("webhook-redeliver", "name", w.Name, "delivery", n))
	}
	return p.add(newCard("Deliveries", t.paginate(r, deliveries.Next))), nil
}

// attemptResult describes the latest attempt to send a webhook event: its HTTP status and duration.
func attemptResult(d api.WebhookDelivery) value {
	switch {
	case d.AttemptedAt == nil:
		return value{}
	case d.Status == 0:
		return textf("No response after %d ms", d.Duration).withDetail(d.Error)
	}
	return textf("%d in %d ms", d.Status, d.Duration).withDetail(d.Error)
}

func findWebhookDelivery(r *request, name, number string) (api.WebhookDelivery, error) {
	n, err := strconv.ParseInt(number, 10, 64)
	if err != nil {
		return api.WebhookDelivery{}, api.Problemf(api.CodeNotFound, "%.20q is not a delivery number", number)
	}
	return r.api.WebhookDelivery(r.ctx, name, n)
}

func webhookDeliveryPage(r *request) (*page, error) {
	name, n := r.PathValue("name"), r.PathValue("delivery")
	d, err := findWebhookDelivery(r, name, n)
	if err != nil {
		return nil, err
	}
	payload, err := json.MarshalIndent(d.Payload, "", "  ")
	if err != nil {
		return nil, err
	}
	p := &page{
		Parent:   link(name, href("/webhooks", name)),
		Title:    "Delivery " + n,
		Status:   []value{badge(d.State)},
		Subtitle: d.Kind,
		Buttons:  []button{r.button("webhook-redeliver", "name", name, "delivery", n)},
	}
	return p.add(newCard("", properties{
		{"Message ID", mono(d.MessageID)},
		{"Queued", at(d.CreatedAt)},
		{"Attempts", number(d.Attempts)},
		{"Last attempt", at(orZero(d.AttemptedAt))},
		{"Last result", attemptResult(d)},
		{"Next attempt", at(orZero(d.RetryAt))},
	}.withoutEmpty()), newCard("Payload", code{Label: "Request body", Text: string(payload)})), nil
}

// showQueued makes the dialog go to the page of a delivery that was just queued, where its result will
// appear. name is the webhook's name. err is the error of the call that queued the delivery, and is
// returned unchanged.
func (d *dialog) showQueued(name string, queued api.WebhookDelivery, err error) error {
	n := strconv.FormatInt(queued.Number, 10)
	d.Done = "Queued delivery " + n
	d.Location = href("/webhooks", name, n)
	return err
}

var webhookActions = []*action{{
	ID:        "webhook-add",
	Label:     "Add webhook",
	Operation: api.OpAddWebhook,
	Build: func(r *request, d *dialog) error {
		n := api.AddWebhookRequest{
			Name: d.text(field{Name: "name", Label: "Name", Required: true, Placeholder: "alerts"}),
			URL: strings.TrimSpace(d.password(field{
				Name:     "url",
				Label:    "URL",
				Required: true,
				Help:     "It may contain a token. It is stored encrypted, and only its host is shown again.",
			})),
			Kinds: d.words(field{
				Name:        "kinds",
				Label:       "Event kinds",
				Placeholder: "node rollout",
				Help:        "Kinds or their prefixes. Leave it empty to send all events.",
			}),
		}
		d.Command = command("webhook", "add", orPlaceholder(n.Name, "NAME"), "-",
			option("kind", strings.Join(n.Kinds, ",")))
		d.Done = "Added webhook " + n.Name
		d.Run = func(ctx context.Context) error {
			w, err := r.api.AddWebhook(ctx, n)
			if err != nil {
				return err
			}
			d.Result = shownOnce("Signing secret", w.Secret, "The receiver verifies requests with this secret.")
			return nil
		}
		return nil
	},
}, {
	ID:        "webhook-test",
	Label:     "Send test event",
	Operation: api.OpTestWebhook,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("name")
		d.Text = "Sends one webhook.test event, which is not retried."
		d.Command = command("webhook", "test", d.Subject)
		d.Run = func(ctx context.Context) error {
			queued, err := r.api.TestWebhook(ctx, d.Subject)
			return d.showQueued(d.Subject, queued, err)
		}
		return nil
	},
}, {
	ID:        "webhook-redeliver",
	Label:     "Redeliver",
	Operation: api.OpRedeliverWebhook,
	Build: func(r *request, d *dialog) error {
		name, n := r.query("name"), r.query("delivery")
		delivery, err := findWebhookDelivery(r, name, n)
		d.Subject = name + ", delivery " + n
		d.Text = "Sends the event again with the same message ID. A receiver that has processed it may ignore it."
		d.Command = command("webhook", "redeliver", name, n)
		d.Run = func(ctx context.Context) error {
			queued, err := r.api.RedeliverWebhook(ctx, name, delivery.Number)
			return d.showQueued(name, queued, err)
		}
		return err
	},
}, {
	ID:          "webhook-rm",
	Label:       "Remove webhook",
	Operation:   api.OpRemoveWebhook,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		w, err := api.FindWebhook(r.ctx, r.api, r.query("name"))
		d.Subject = w.Name
		d.Text = "Its signing secret and its deliveries are deleted. " + api.Count(w.Pending, "pending event") + " will not be sent."
		d.Details = []component{properties{{"Receiver", mono(w.Receiver)}, {"Events", webhookKinds(w)}}}
		d.Command = command("webhook", "rm", w.Name)
		d.Done = "Removed webhook " + w.Name
		d.Location = "/webhooks"
		d.Run = func(ctx context.Context) error { return r.api.RemoveWebhook(ctx, w.Name) }
		return err
	},
}}
