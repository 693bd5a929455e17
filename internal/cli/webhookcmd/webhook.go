// Package webhookcmd implements "muster webhook".
package webhookcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// Webhook returns the command "muster webhook".
func Webhook(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("webhook", "Send events to other systems",
		`A webhook posts each change that "muster audit ls" shows, as an event,
to a URL. Requests are signed as Standard Webhooks specifies. Delivery is at least
once: a failed request is retried for about a day.

For the hooks that a module calls when it loses a placement, see "muster module hooks".`,
		webhookAdd(a), webhookLs(a), webhookTest(a), webhookDeliveries(a), webhookRedeliver(a), webhookRm(a))
	return a.Complete(c, completeWebhooks, "NAME")
}

func webhookAdd(a *cmdutil.App) *cobra.Command {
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
			return cmdutil.ExactArgs("NAME", "URL")(c, args)
		},
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) (err error) {
			r.Name, r.URL = args[0], args[1]
			if r.URL == "-" {
				if r.URL, err = a.ReadSecretValue(c.Context(), "the URL", ""); err != nil {
					return fmt.Errorf("cannot read the URL: %w", err)
				}
			}
			w, err := f.AddWebhook(c.Context(), r)
			if err != nil {
				return err
			}
			return a.PrintSecret(w, w.Secret,
				fmt.Sprintf("webhook %s added for %s; the signing secret will not be shown again", w.Name, display.Clean(w.Receiver)),
				fmt.Sprintf("webhook %s was added, but its secret could not be written", w.Name),
				"the secret is lost; remove the webhook and add it again: muster webhook rm "+w.Name)
		}),
	}
	c.Flags().StringSliceVar(&r.Kinds, "kind", nil, "send only events of this kind or kind prefix (repeatable; default: all events)")
	return c
}

func webhookLs(a *cmdutil.App) *cobra.Command {
	list := cmdutil.List[api.Webhook]{
		Fetch:   cmdutil.Fleet.Webhooks,
		Columns: []string{"NAME", "RECEIVER", "KINDS", "STATE", "PENDING", "FAILED", "DELIVERED"},
		Row: func(h api.Webhook) []any {
			return []any{h.Name, h.Receiver, formatWebhookKinds(h), display.Webhook(h), formatPendingDeliveries(h), h.Failed, h.DeliveredAt}
		},
		Empty: "no webhooks found",
	}.Run(a)
	return &cobra.Command{
		Use:        "ls [NAME]",
		SuggestFor: []string{"show"},
		Short:      "List webhooks, or show one",
		Example: `  muster webhook ls
  muster webhook ls alerts`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if len(args) == 0 {
				return list(c, args)
			}
			return cmdutil.Show(a, printWebhook)(api.FindWebhook(c.Context(), f, args[0]))
		}),
	}
}

func formatWebhookKinds(w api.Webhook) string {
	return cmp.Or(display.Clean(strings.Join(w.Kinds, ",")), "all")
}

// formatPendingDeliveries returns the number of queued deliveries. It appends "+" if the queue is full,
// because more events may then be waiting to be queued.
func formatPendingDeliveries(w api.Webhook) string {
	if w.Pending >= api.WebhookQueueLimit {
		return fmt.Sprint(w.Pending, "+")
	}
	return fmt.Sprint(w.Pending)
}

func printWebhook(a *cmdutil.App, w io.Writer, h api.Webhook) {
	failure := ""
	if h.Failures > 0 {
		failure = fmt.Sprintf("%s (%s in a row)", display.Clean(h.Error), api.Count(h.Failures, "failure"))
	}
	a.PrintFields(w, "name", h.Name, "receiver", h.Receiver, "kinds", formatWebhookKinds(h),
		"state", display.Webhook(h), "error", failure, "pending", formatPendingDeliveries(h), "failed", h.Failed,
		"delivered", h.DeliveredAt, "added", a.RelativeTime(&h.CreatedAt)+" by "+h.CreatedBy)
}

func parseDeliveryNumber(text string) (int64, error) {
	n, err := cmdutil.ParseInt(text, 1, math.MaxInt64)
	if err != nil {
		return 0, cmdutil.Usagef("%q is not a delivery number; see muster webhook deliveries", text)
	}
	return n, nil
}

func showDelivery(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, name, number string) error {
	n, err := parseDeliveryNumber(number)
	if err != nil {
		return err
	}
	d, err := f.WebhookDelivery(ctx, name, n)
	if err != nil {
		return err
	}
	var payload strings.Builder
	if err := cmdutil.WriteJSON(&payload, d.Payload); err != nil {
		return err
	}
	return a.PrintResult(d, func(w io.Writer) {
		status, duration := formatAttempt(d)
		a.PrintFields(w, "delivery", d.Number, "webhook-id", d.MessageID, "state", display.State(d.State), "attempts", d.Attempts,
			"attempted", d.AttemptedAt, "status", status, "duration", duration, "error", d.Error, "next attempt", formatNextAttempt(a, d))
		fmt.Fprintln(w)
		cmdutil.PrintLines(w, "", payload.String())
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

func formatNextAttempt(a *cmdutil.App, d api.WebhookDelivery) string {
	switch {
	case d.RetryAt == nil:
		return ""
	case d.RetryAt.After(a.Now()):
		return a.RelativeTime(d.RetryAt)
	}
	return "due"
}

func webhookDeliveries(a *cmdutil.App) *cobra.Command {
	var filter api.WebhookDeliveryFilter
	c := &cobra.Command{
		Use:   "deliveries NAME [DELIVERY]",
		Short: "List a webhook's deliveries, or show one with its payload",
		Long: `List a webhook's deliveries, newest first, with the result of the latest attempt.
A delivery is kept for 7 days after its last attempt. Successful ones are kept only
among the webhook's latest 10,000.`,
		Example: `  muster webhook deliveries alerts
  muster webhook deliveries alerts --state failed
  muster webhook deliveries alerts 17`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if len(args) == 2 {
				return showDelivery(c.Context(), a, f, args[0], args[1])
			}
			filter.Webhook = args[0]
			page, err := f.WebhookDeliveries(c.Context(), filter)
			if err != nil {
				return err
			}
			if page.Next != "" {
				defer fmt.Fprintf(a.Stderr, "older deliveries are not shown; use --before %s\n", display.Clean(page.Next))
			}
			return cmdutil.List[api.WebhookDelivery]{
				Columns: []string{"DELIVERY", "KIND", "QUEUED", "STATE", "ATTEMPTS", "STATUS", "DURATION", "NEXT", "ERROR"},
				Row: func(d api.WebhookDelivery) []any {
					status, duration := formatAttempt(d)
					return []any{d.Number, d.Kind, d.CreatedAt, display.State(d.State), d.Attempts,
						status, duration, formatNextAttempt(a, d), d.Error}
				},
				Empty: "no deliveries found",
			}.Print(a, page.Items)
		}),
	}
	cmdutil.NumberVar(c.Flags(), &filter.Limit, "limit", api.DefaultPageSize, 1, api.MaxPageSize, "maximum number of deliveries")
	c.Flags().StringVar(&filter.After, "before", "", "show only deliveries with a lower `number`")
	cmdutil.ChoiceVar(c, &filter.State, "state", "", "filter by state", api.DeliveryStates...)
	return c
}

func webhookTest(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "test NAME",
		Short: "Send a test event",
		Long: `Send a webhook.test event to one webhook and wait for the result. The event is not
retried. The command exits with 1 unless the receiver accepts it.`,
		Example: `  muster webhook test alerts`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			d, err := f.TestWebhook(c.Context(), args[0])
			if err != nil {
				return err
			}
			return reportAttempt(c.Context(), a, f, args[0], d)
		}),
	}
}

func webhookRedeliver(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "redeliver NAME DELIVERY",
		Short: "Send a delivery again",
		Long: `Send a delivery again, with the same webhook-id, and wait for the result. If the
attempt fails, the command exits with 1 and the delivery is retried like a new one.`,
		Example: `  muster webhook redeliver alerts 17`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			number, err := parseDeliveryNumber(args[1])
			if err != nil {
				return err
			}
			d, err := f.RedeliverWebhook(c.Context(), args[0], number)
			if err != nil {
				return err
			}
			return reportAttempt(c.Context(), a, f, args[0], d)
		}),
	}
}

// attemptTimeout is how long the CLI waits for the first attempt of a new delivery. It is long enough for
// three things in a row: a running attempt of an earlier delivery, the backoff if that attempt fails, and
// the attempt of the new delivery.
const attemptTimeout = 2 * time.Minute

// reportAttempt waits for the first attempt of a queued delivery and prints the result. It
// returns an error unless the receiver accepted the event.
func reportAttempt(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, name string, d api.WebhookDelivery) (err error) {
	hint := fmt.Sprintf("muster webhook deliveries %s %d", name, d.Number)
	deadline := time.Now().Add(attemptTimeout)
	err = a.Await(ctx, func(ctx context.Context) (pending string, err error) {
		d, err = f.WebhookDelivery(ctx, name, d.Number)
		switch {
		case err != nil:
			return "", err
		case d.Attempts > 0:
			return "", nil
		case time.Now().After(deadline):
			return "", cmdutil.WithHint(fmt.Errorf("delivery %d to webhook %s is still queued behind other events", d.Number, name), hint)
		}
		return fmt.Sprintf("the first attempt of delivery %d to webhook %s", d.Number, name), nil
	})
	if err != nil {
		return err
	}
	err = a.PrintResult(d, func(w io.Writer) {
		if d.State == api.DeliveryDelivered {
			fmt.Fprintf(w, "webhook %s accepted delivery %d with status %d in %dms\n", name, d.Number, d.Status, d.Duration)
		}
	})
	if err != nil {
		return err
	}
	if d.State != api.DeliveryDelivered {
		return cmdutil.WithHint(fmt.Errorf("delivery %d to webhook %s failed: %s", d.Number, name, display.Clean(d.Error)), hint)
	}
	return nil
}

func webhookRm(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:         "rm NAME",
		Short:       "Remove a webhook and discard its pending deliveries",
		Example:     `  muster webhook rm alerts`,
		Annotations: trait.Set(trait.Destructive),
		RunE: cmdutil.WithResolved(a, func(ctx context.Context, f api.Fleet, name string) (api.Webhook, error) {
			return api.FindWebhook(ctx, f, name)
		}, func(c *cobra.Command, f cmdutil.Fleet, h api.Webhook) error {
			change := cmdutil.Change{Action: "remove webhook " + h.Name}
			if h.Pending > 0 {
				change.Warning = "Its undelivered events (" + formatPendingDeliveries(h) + ") will be discarded."
			}
			if err := a.Send(c, change, func(ctx context.Context) error { return f.RemoveWebhook(ctx, h.Name) }); err != nil {
				return err
			}
			return a.PrintResultf(map[string]string{"name": h.Name}, "webhook %s removed", h.Name)
		}),
	}
}

func completeWebhooks(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := f.Webhooks(ctx)
	return cmdutil.Candidates(all, func(w api.Webhook) (string, string) { return w.Name, w.Receiver }), err
}
