package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/sys/ctxtime"
)

func (a *app) webhookCmd() *cobra.Command {
	c := groupCmd("webhook", "Send events to other systems",
		`A webhook posts each event that "muster events" shows, except installation progress,
to a URL. Requests are signed as Standard Webhooks specifies. Delivery is at least
once: a failed request is retried for about a day.

For the hooks that a module calls when it loses a placement, see "muster placement hooks".`,
		a.webhookAdd(), a.webhookLs(), a.webhookShow(), a.webhookTest(), a.webhookDeliveries(), a.webhookRedeliver(), a.webhookRm())
	return a.complete(c, completeWebhooks, "NAME")
}

func (a *app) webhookAdd() *cobra.Command {
	var r api.AddWebhookRequest
	c := &cobra.Command{
		Use:   "add NAME URL",
		Short: "Add a webhook",
		Long: `Add a webhook for future events. The signing secret is printed once, by itself, on
standard output. The URL is stored encrypted, and only its host is shown again.

If the URL contains a token or password, pass - and enter it at the prompt or on
standard input, because other users can see arguments. Loopback, link-local and cloud
metadata addresses are refused unless musterd runs with --webhook-allow.`,
		Example: `  muster webhook add alerts https://ops.example.net/muster --kind node --kind rollout
  umask 077; muster webhook add chat - < url.txt > chat.secret`,
		Args: func(c *cobra.Command, args []string) error {
			if len(args) > 2 {
				args = []string{args[0], args[1], "…"} // The extra argument may be the URL, so keep it out of the error.
			}
			return exactArgs("NAME", "URL")(c, args)
		},
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) (err error) {
			if r.Name, r.URL = args[0], args[1]; r.URL == "-" {
				if r.URL, err = a.readSecretValue(c.Context(), "the URL", ""); err != nil {
					return fmt.Errorf("cannot read the URL: %w", err)
				}
			}
			w, err := f.AddWebhook(c.Context(), r)
			if err != nil {
				return err
			}
			return a.printSecret(w, w.Secret, fmt.Sprintf("webhook %s added for %s; the signing secret will not be shown again", w.Name, sanitize(w.Receiver)),
				fmt.Sprintf("webhook %s was added, but its secret could not be written", w.Name), "the secret is lost; remove the webhook and add it again: muster webhook rm "+w.Name)
		}),
	}
	c.Flags().StringSliceVar(&r.Kinds, "kind", nil, "send only events of this kind or kind prefix (repeatable; default: all events)")
	return c
}

func (a *app) webhookLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List webhooks",
		Example: `  muster webhook ls`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			all, err := f.Webhooks(c.Context())
			if err != nil {
				return err
			}
			return a.printResult(nonNil(all), func(w io.Writer) {
				if len(all) == 0 {
					fmt.Fprintln(a.stderr, "no webhooks found")
					return
				}
				rows := make([][]string, len(all))
				for i, h := range all {
					rows[i] = []string{sanitize(h.Name), sanitize(h.Receiver), formatWebhookKinds(h), a.formatWebhookState(h), formatPendingDeliveries(h), fmt.Sprint(h.Failed), a.relativeTime(h.DeliveredAt)}
				}
				printTable(w, []string{"NAME", "RECEIVER", "KINDS", "STATE", "PENDING", "FAILED", "DELIVERED"}, rows)
			})
		}),
	}
}

func formatWebhookKinds(w api.Webhook) string {
	return cmp.Or(sanitize(strings.Join(w.Kinds, ",")), "all")
}

func (a *app) formatWebhookState(w api.Webhook) string {
	switch {
	case w.Failures > 0:
		return a.colorize(red, "failing")
	case w.DeliveredAt == nil:
		return "unused"
	}
	return a.colorize(green, "ok")
}

// formatPendingDeliveries marks the count of a full queue, behind which more events may wait.
func formatPendingDeliveries(w api.Webhook) string {
	if w.Pending >= api.WebhookQueueLimit {
		return fmt.Sprint(w.Pending, "+")
	}
	return fmt.Sprint(w.Pending)
}

func (a *app) webhookShow() *cobra.Command {
	return &cobra.Command{
		Use:   "show NAME [DELIVERY]",
		Short: "Show a webhook, or one of its deliveries with the payload",
		Example: `  muster webhook show alerts
  muster webhook show alerts 17`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			if len(args) == 2 {
				return a.showDelivery(c.Context(), f, args[0], args[1])
			}
			h, err := f.Webhook(c.Context(), args[0])
			if err != nil {
				return err
			}
			return a.printResult(h, func(w io.Writer) {
				failure := ""
				if h.Failures > 0 {
					failure = fmt.Sprintf("%s (%s in a row)", sanitize(h.Error), api.Count(h.Failures, "failure"))
				}
				a.printFields(w, "name", sanitize(h.Name), "receiver", sanitize(h.Receiver), "kinds", formatWebhookKinds(h),
					"state", a.formatWebhookState(h), "error", failure, "pending", formatPendingDeliveries(h), "failed", fmt.Sprint(h.Failed),
					"delivered", a.relativeTime(h.DeliveredAt), "added", a.relativeTime(&h.CreatedAt)+" by "+sanitize(h.CreatedBy))
			})
		}),
	}
}

func parseDeliveryNumber(text string) (int64, error) {
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil || n < 1 {
		return 0, usagef("%q is not a delivery number; see muster webhook deliveries", text)
	}
	return n, nil
}

func (a *app) showDelivery(ctx context.Context, f fleet, name, number string) error {
	n, err := parseDeliveryNumber(number)
	if err != nil {
		return err
	}
	d, err := f.WebhookDelivery(ctx, name, n)
	if err != nil {
		return err
	}
	var payload strings.Builder
	if err := writeJSON(&payload, d.Payload); err != nil {
		return err
	}
	return a.printResult(d, func(w io.Writer) {
		status, duration := formatAttempt(d)
		a.printFields(w, "delivery", fmt.Sprint(d.Number), "webhook-id", sanitize(d.MessageID), "state", a.formatDeliveryState(d.State), "attempts", fmt.Sprint(d.Attempts),
			"attempted", a.relativeTime(d.AttemptedAt), "status", status, "duration", duration, "error", sanitize(d.Error), "next attempt", a.formatNextAttempt(d))
		fmt.Fprintln(w)
		for line := range strings.Lines(payload.String()) {
			fmt.Fprintln(w, sanitize(strings.TrimSuffix(line, "\n")))
		}
	})
}

// formatAttempt returns the HTTP status and duration of a delivery's latest attempt. Each is
// empty if there is none.
func formatAttempt(d api.WebhookDelivery) (status, duration string) {
	if d.Status != 0 {
		status = fmt.Sprint(d.Status)
	}
	if d.AttemptedAt != nil {
		duration = fmt.Sprint(d.Duration, "ms")
	}
	return status, duration
}

func (a *app) formatNextAttempt(d api.WebhookDelivery) string {
	switch {
	case d.RetryAt == nil:
		return ""
	case d.RetryAt.After(a.now()):
		return a.relativeTime(d.RetryAt)
	}
	return "due"
}

func (a *app) formatDeliveryState(s api.DeliveryState) string {
	switch s {
	case api.DeliveryDelivered:
		return a.colorize(green, string(s))
	case api.DeliveryFailed:
		return a.colorize(red, string(s))
	}
	return a.colorize(yellow, sanitize(string(s)))
}

func (a *app) webhookDeliveries() *cobra.Command {
	var filter api.WebhookDeliveryFilter
	c := &cobra.Command{
		Use:   "deliveries NAME",
		Short: "List a webhook's deliveries, newest first",
		Long: `List a webhook's deliveries, newest first, with the result of the latest attempt.
A delivery is kept for 7 days after its last attempt. Successful ones are kept only
among the webhook's latest 10,000.`,
		Example: `  muster webhook deliveries alerts
  muster webhook deliveries alerts --state failed`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			filter.Webhook = args[0]
			page, err := f.WebhookDeliveries(c.Context(), filter)
			if err != nil {
				return err
			}
			all := page.Items
			if page.Next != "" {
				defer fmt.Fprintf(a.stderr, "older deliveries are not shown; use --before %s\n", sanitize(page.Next))
			}
			return a.printResult(nonNil(all), func(w io.Writer) {
				if len(all) == 0 {
					fmt.Fprintln(a.stderr, "no deliveries found")
					return
				}
				rows := make([][]string, len(all))
				for i, d := range all {
					status, duration := formatAttempt(d)
					rows[i] = []string{fmt.Sprint(d.Number), sanitize(d.Kind), a.relativeTime(&d.CreatedAt), a.formatDeliveryState(d.State), fmt.Sprint(d.Attempts),
						orDash(status), orDash(duration), orDash(a.formatNextAttempt(d)), orDash(d.Error)}
				}
				printTable(w, []string{"DELIVERY", "KIND", "QUEUED", "STATE", "ATTEMPTS", "STATUS", "DURATION", "NEXT", "ERROR"}, rows)
			})
		}),
	}
	numberVar(c.Flags(), &filter.Limit, "limit", api.DefaultPageSize, 1, api.MaxPageSize, "maximum number of deliveries")
	c.Flags().StringVar(&filter.After, "before", "", "show only deliveries with a lower `number`")
	choiceVar(c, &filter.State, "state", "", "filter by state", api.DeliveryStates...)
	return c
}

func (a *app) webhookTest() *cobra.Command {
	return &cobra.Command{
		Use:   "test NAME",
		Short: "Send a test event",
		Long: `Send a webhook.test event to one webhook and wait for the result. The event is not
retried. The command exits with 1 unless the receiver accepts it.`,
		Example: `  muster webhook test alerts`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			d, err := f.TestWebhook(c.Context(), args[0])
			if err != nil {
				return err
			}
			return a.reportAttempt(c.Context(), f, args[0], d)
		}),
	}
}

func (a *app) webhookRedeliver() *cobra.Command {
	return &cobra.Command{
		Use:   "redeliver NAME DELIVERY",
		Short: "Send a delivery again",
		Long: `Send a delivery again, with the same webhook-id, and wait for the result. If the
attempt fails, the command exits with 1 and the delivery is retried like a new one.`,
		Example: `  muster webhook redeliver alerts 17`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			number, err := parseDeliveryNumber(args[1])
			if err != nil {
				return err
			}
			d, err := f.RedeliverWebhook(c.Context(), args[0], number)
			if err != nil {
				return err
			}
			return a.reportAttempt(c.Context(), f, args[0], d)
		}),
	}
}

// Polling for the first attempt of a delivery. The timeout covers an attempt that is under
// way, the pause after its failure, and the attempt itself.
const (
	attemptPollInterval = 200 * time.Millisecond
	attemptTimeout      = 2 * time.Minute
)

// reportAttempt waits for the first attempt of a queued delivery and prints the result. It
// returns an error unless the receiver accepted the event.
func (a *app) reportAttempt(ctx context.Context, f fleet, name string, d api.WebhookDelivery) (err error) {
	hint := fmt.Sprintf("muster webhook show %s %d", name, d.Number)
	for deadline := time.Now().Add(attemptTimeout); d.Attempts == 0; {
		if time.Now().After(deadline) {
			return withHint(fmt.Errorf("delivery %d to webhook %s is still queued behind other events", d.Number, name), hint)
		}
		if err := ctxtime.Sleep(ctx, attemptPollInterval); err != nil {
			return err
		}
		if d, err = f.WebhookDelivery(ctx, name, d.Number); err != nil {
			return err
		}
	}
	err = a.printResult(d, func(w io.Writer) {
		if d.State == api.DeliveryDelivered {
			fmt.Fprintf(w, "webhook %s accepted delivery %d with status %d in %dms\n", name, d.Number, d.Status, d.Duration)
		}
	})
	if err == nil && d.State != api.DeliveryDelivered {
		return withHint(fmt.Errorf("delivery %d to webhook %s failed: %s", d.Number, name, sanitize(d.Error)), hint)
	}
	return err
}

func (a *app) webhookRm() *cobra.Command {
	return &cobra.Command{
		Use:         "rm NAME",
		Short:       "Remove a webhook and discard its pending deliveries",
		Example:     `  muster webhook rm alerts`,
		Annotations: trait.Set(trait.Destructive),
		RunE: withResolved(a, func(ctx context.Context, f api.Fleet, name string) (api.Webhook, error) { return f.Webhook(ctx, name) }, func(c *cobra.Command, f fleet, h api.Webhook) error {
			change := pendingChange{action: "remove webhook " + h.Name, request: func(ctx context.Context) error { return f.RemoveWebhook(ctx, h.Name) }}
			if h.Pending > 0 {
				change.warning = "Its undelivered events (" + formatPendingDeliveries(h) + ") will be discarded."
			}
			if err := a.confirmChange(c, change); err != nil {
				return err
			}
			if err := change.request(c.Context()); err != nil {
				return err
			}
			return a.printResult(map[string]string{"name": h.Name}, func(w io.Writer) { fmt.Fprintf(w, "webhook %s removed\n", h.Name) })
		}),
	}
}

func completeWebhooks(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := f.Webhooks(ctx)
	return candidates(all, func(w api.Webhook) (string, string) { return w.Name, w.Receiver }), err
}
