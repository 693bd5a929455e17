package auditcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/sys/ctxtime"
)

// Events returns the command "muster events".
func Events(a *cmdutil.App) *cobra.Command {
	q := api.EventQuery{After: api.FromNow}
	var follow bool
	c := &cobra.Command{
		Use:   "events",
		Short: "Show or stream fleet events",
		Long: `Show changes in the fleet and the progress of running installations. Without
--follow, the command exits after the latest event.

Each change has the sequence number of its audit entry; use --after to resume from
one. If the connection drops or the control plane restarts, --follow resumes without
skipping or repeating a change. Installation progress has no sequence number; see
"muster machine logs --setup" for steps that you missed.

An event kind is a subject and an action, such as registration.approve_setup,
boot-record.admit, node.confirm or registration.progress. --kind matches a prefix.`,
		Example: `  muster events
  muster events --follow
  muster events --follow --kind registration --output json | jq -r .kind
  muster events --after 1200 --subject boot-record/52:54:00:77:00:01`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			return streamEvents(c.Context(), a, f, q, follow)
		}),
	}
	f := c.Flags()
	cmdutil.NumberVar(f, &q.After, "after", api.FromNow, 0, cmdutil.MaxSeq, "start after this sequence number")
	cmdutil.NumberVar(f, &q.Last, "last", 20, 0, 1000, "without --after: number of recent changes to start from, at most 1000")
	f.StringVar(&q.Subject, "subject", "", "filter by subject: a name such as web1, or node/NAME, module/NAME, boot-record/MAC, …")
	f.StringVar(&q.Kind, "kind", "", "filter by event kind or kind prefix")
	f.BoolVarP(&follow, "follow", "f", false, "stream new events until interrupted")
	cmdutil.FlagExcludes(c, "after", "last")
	f.Lookup("after").DefValue = "" // The default is a sentinel that users cannot pass.
	return a.Complete(c, completeSubjects, "--subject")
}

var errCaughtUp = errors.New("caught up with the event stream")

// streamEvents prints events. If follow is set, it reconnects until ctx is canceled.
func streamEvents(ctx context.Context, a *cmdutil.App, f api.Fleet, q api.EventQuery, follow bool) error {
	received := false // Until something is received, errors are returned instead of retried.
	for n := 0; ; n++ {
		err := f.Events(ctx, q, func(e api.FeedEvent) error {
			n, received = 0, true
			if e.ID != 0 {
				if q.After != api.FromNow && e.ID <= q.After && e.Kind != "" {
					return nil // already printed
				}
				q.After, q.Last = e.ID, 0
			}
			switch {
			case e.Kind != "":
				return printEvent(ctx, a, f, e)
			case !follow:
				return errCaughtUp
			}
			return nil
		})
		switch {
		case errors.Is(err, errCaughtUp):
			return nil
		case ctx.Err() != nil && received:
			return nil // An interrupt is the normal way to stop following.
		case ctx.Err() != nil:
			return ctx.Err()
		case !received && !follow || !cmdutil.IsTransient(err):
			return err
		case !received && q.After == api.FromNow:
			return err // There is no position to resume from.
		}
		if n == 0 {
			fmt.Fprintf(a.Stderr, "event stream ended; resuming after %d (%v)\n", q.After, err)
		}
		if ctxtime.Sleep(ctx, cmdutil.RetryDelay(n)) != nil {
			return nil
		}
	}
}

func printEvent(ctx context.Context, a *cmdutil.App, f api.Fleet, e api.FeedEvent) error {
	if a.Structured() {
		return a.WriteStreamItem(a.Stdout, e)
	}
	number, text := fmt.Sprint(e.ID), formatAuditDetail(api.AuditEntry{Subject: e.Subject, Detail: e.Detail})
	if e.ID == 0 {
		number = "-"
		var p api.ProgressDetail
		if json.Unmarshal(e.Detail, &p) == nil {
			text = fmt.Sprintf("%d%%  %s  %s", p.Percent, cmdutil.OrDash(p.Step), display.Clean(p.Text))
		}
	}
	_, err := fmt.Fprintf(a.Stdout, "%s  %s  %s  %s  %s  %s\n", number, e.At.UTC().Format(time.DateTime),
		cmdutil.OrDash(a.FormatActor(ctx, f, e.Actor)), a.Colorize(cmdutil.Bold, e.Kind), a.FormatSubject(ctx, f, e.Subject), text)
	return err
}
