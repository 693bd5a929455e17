package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

// Settings of "registration log --follow". A terminal polls more often, to update the
// elapsed time.
const (
	watchWait     = 20 * time.Second
	watchTerminal = time.Second
	barWidth      = 24
)

// followSetup prints the log of the machine's current or next setup until it ends.
func (a *app) followSetup(ctx context.Context, f api.Fleet, ref string) error {
	r, err := findRegistration(ctx, f, ref)
	if err != nil {
		return err
	}
	epoch, err := a.epochToWatch(ctx, f, r)
	if err != nil {
		return err
	}
	return a.watchSetup(ctx, f, r.ServerUUID, epoch)
}

// epochToWatch returns the attempt number (epoch) of the running or completed setup, or
// waits for the next one to be approved.
func (a *app) epochToWatch(ctx context.Context, f api.Fleet, r api.Registration) (int64, error) {
	switch r.State {
	case api.SettingUp:
		return r.SetupEpoch, nil
	case api.Approved:
		if r.SetupEpoch > 0 {
			return r.SetupEpoch, nil // The log of the completed setup is still available.
		}
	case api.AwaitingSetup:
		fmt.Fprintf(a.stderr, "waiting for approval (muster registration approve-setup %s)\n", machineRef(r))
		before, away := r.SetupEpoch, ""
		for r.State == api.AwaitingSetup && r.SetupEpoch == before {
			away = a.printConnectivityChange(r.DisconnectReason, away)
			if err := ctxtime.Sleep(ctx, pollInterval); err != nil {
				return 0, err
			}
			now, err := f.Registration(ctx, r.ServerUUID)
			switch {
			case err == nil:
				r = now
			case !isTransient(err):
				return 0, err
			}
		}
		if r.SetupEpoch > before {
			return r.SetupEpoch, nil
		}
	}
	p := api.Problemf(api.CodeConflict, "machine %s is %s: there is no setup to watch", r.ServerUUID, r.State)
	p.State = string(r.State)
	return 0, p
}

// printConnectivityChange prints a message when a machine disconnects from or
// reconnects to the boot bus, and returns now.
func (a *app) printConnectivityChange(now, before string) string {
	switch {
	case now == before:
	case now == "":
		fmt.Fprintln(a.stderr, "the machine reconnected to the boot bus")
	default:
		fmt.Fprintf(a.stderr, "the machine is disconnected and cannot be approved: %s\n", sanitize(now))
	}
	return now
}

func isTransient(err error) bool { return isUnreachable(err) || api.IsCode(err, api.CodeUnavailable) }

// A setupWatcher displays the progress of one installation.
type setupWatcher struct {
	*app
	w          io.Writer
	barVisible bool // the last line holds a progress bar
	last       int64
}

// watchSetup follows one setup until it ends, across control plane restarts.
func (a *app) watchSetup(ctx context.Context, f api.Fleet, uuid string, epoch int64) error {
	v := &setupWatcher{app: a, w: a.stdout}
	defer v.clearBar()
	away := false
	for {
		l, err := f.InstallLog(ctx, api.InstallQuery{ServerUUID: uuid, Epoch: epoch, After: v.last, Wait: v.pollTimeout()})
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil && isTransient(err):
			if !away {
				v.clearBar()
				fmt.Fprintf(a.stderr, "control plane unreachable; setup continues, and watching resumes when it is back (%v)\n", err)
			}
			away = true
			if err := ctxtime.Sleep(ctx, pollInterval); err != nil {
				return err
			}
			continue
		case err != nil:
			return err
		}
		away = false
		if err := v.update(l); err != nil {
			return err
		}
		if l.Outcome != api.InstallRunning {
			return v.printOutcome(ctx, f, l)
		}
	}
}

func (v *setupWatcher) pollTimeout() time.Duration {
	if v.terminal && !v.structuredOutput() {
		return watchTerminal
	}
	return watchWait
}

func (v *setupWatcher) update(l api.InstallLog) error {
	if v.structuredOutput() {
		for _, line := range l.Lines {
			if err := v.writeStreamItem(v.w, line); err != nil {
				return err
			}
			v.last = line.N
		}
		return nil
	}
	v.clearBar()
	v.printLines(l)
	if v.terminal && l.Outcome == api.InstallRunning {
		fmt.Fprint(v.w, v.progressBar(l))
		v.barVisible = true
	}
	return nil
}

func (v *setupWatcher) printLines(l api.InstallLog) {
	for _, line := range l.Lines {
		if line.N > v.last+1 {
			fmt.Fprintln(v.w, v.colorize(dim, fmt.Sprintf("          (%s omitted)", api.Count(line.N-v.last-1, "line"))))
		}
		v.last = line.N
		fmt.Fprintln(v.w, v.formatLogLine(line))
	}
	v.last = max(v.last, l.Last)
}

// formatLogLine formats a log line: a step with its percentage, or indented script
// output.
func (a *app) formatLogLine(l api.InstallLine) string {
	at := l.At.UTC().Format(time.TimeOnly)
	if l.Step == "" {
		return fmt.Sprintf("%s        %s", a.colorize(dim, at), sanitize(l.Text))
	}
	paint := bold
	switch l.Step {
	case "failed":
		paint = red
	case "complete":
		paint = green
	}
	return strings.TrimRight(fmt.Sprintf("%s  %3d%%  %s  %s", a.colorize(dim, at), l.Percent, a.colorize(paint, fmt.Sprintf("%-10s", sanitize(l.Step))), sanitize(l.Text)), " ")
}

func (v *setupWatcher) progressBar(l api.InstallLog) string {
	full := l.Percent * barWidth / 100
	return fmt.Sprintf("[%s%s] %3d%%  %s  %s", v.colorize(green, strings.Repeat("#", full)), strings.Repeat("-", barWidth-full), l.Percent,
		sanitize(l.Step), v.colorize(dim, formatDuration(v.now().Sub(l.StartedAt))))
}

// clearBar erases the progress bar.
func (v *setupWatcher) clearBar() {
	if v.barVisible {
		fmt.Fprint(v.w, "\r\x1b[K")
		v.barVisible = false
	}
}

func (v *setupWatcher) printOutcome(ctx context.Context, f api.Fleet, l api.InstallLog) error {
	if v.structuredOutput() {
		l.Lines = []api.InstallLine{}
		if err := v.writeStreamItem(v.w, l); err != nil {
			return err
		}
	}
	if l.Outcome == api.InstallComplete {
		if !v.structuredOutput() {
			if r, err := f.Registration(ctx, l.ServerUUID); err == nil {
				v.printRegistrationResult(v.w, r, "approved")
			}
			fmt.Fprintln(v.stderr, "the machine is rebooting; check that it comes online: muster node ls")
		}
		return nil
	}
	return withHint(
		fmt.Errorf("setup of %s failed: %s", l.ServerUUID, sanitize(cmp.Or(l.Reason, "no reason was given"))),
		"muster registration log "+l.ServerUUID,
	)
}

func (a *app) registrationLog() *cobra.Command {
	var q api.InstallQuery
	var follow bool
	c := &cobra.Command{
		Use:   "log [MACHINE]",
		Short: "Show or follow the log of a machine's setup",
		Long: `Show the log of a machine's latest setup, or of an earlier one with --epoch. You can
also select a log by the operation ID from approve-setup or the audit log, even after
the machine has been deleted.

The last 16 logs of each machine are kept. A long log keeps its first and last lines
and the end of the script's output. Secrets are redacted.

--follow prints each step as it happens, with a progress bar on a terminal, until the
setup ends. If the machine is not approved yet, it waits. Ctrl-C does not stop the
setup. For a stock agent that reports no progress, it shows when the script was
fetched, sent and started.

Exits with code 1 if the setup failed.`,
		Example: `  muster registration log 8CX2P53
  muster registration log 8CX2P53 --follow
  muster registration log 8CX2P53 --epoch 1
  muster registration log --operation 0190f3a5-7e1c-7c3e-9d5a-0242ac120002 --output json`,
		Args: cobra.MaximumNArgs(1),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			if (len(args) == 1) == (q.OperationID != "") {
				return usagef("specify either a machine or --operation")
			}
			if follow {
				if q.OperationID != "" || q.Epoch != 0 {
					return usagef("--follow cannot be combined with --epoch or --operation")
				}
				return a.followSetup(c.Context(), f, args[0])
			}
			if len(args) == 1 {
				var err error
				if q.ServerUUID, err = findHistoricalUUID(c.Context(), f, args[0]); err != nil {
					return err
				}
			}
			l, err := f.InstallLog(c.Context(), q)
			if err != nil {
				return err
			}
			err = a.printResult(l, func(w io.Writer) { a.printInstallLog(w, l) })
			if err == nil && l.Outcome == api.InstallFailed {
				return fmt.Errorf("setup of %s failed: %s", l.ServerUUID, cmp.Or(l.Reason, "no reason given"))
			}
			return err
		}),
	}
	numberVar(c.Flags(), &q.Epoch, "epoch", 0, 1, maxSeq, "setup attempt number (default: the latest)")
	c.Flags().StringVar(&q.OperationID, "operation", "", "operation ID of the setup")
	c.Flags().BoolVarP(&follow, "follow", "f", false, "print the log as it grows, until the setup ends")
	c.SuggestFor = []string{"watch"}
	flagExcludes(c, "operation", "epoch")
	return c
}

func (a *app) printInstallLog(w io.Writer, l api.InstallLog) {
	outcome := map[api.InstallOutcome]style{api.InstallComplete: green, api.InstallFailed: red, api.InstallRunning: cyan}
	took := a.now().Sub(l.StartedAt)
	if l.EndedAt != nil {
		took = l.EndedAt.Sub(l.StartedAt)
	}
	a.printFields(w,
		"machine", l.ServerUUID,
		"operation", l.OperationID,
		"epoch", fmt.Sprint(l.Epoch),
		"started", l.StartedAt.UTC().Format(time.DateTime)+" UTC",
		"duration", formatDuration(took),
		"outcome", a.colorize(outcome[l.Outcome], string(l.Outcome)),
		"reason", sanitize(l.Reason),
	)
	fmt.Fprintln(w)
	(&setupWatcher{app: a, w: w}).printLines(l)
	for _, s := range []struct{ name, text string }{{"standard output", l.Stdout}, {"standard error", l.Stderr}} {
		if strings.TrimSpace(s.text) == "" {
			continue
		}
		fmt.Fprintf(w, "\n%s\n", a.colorize(dim, "last lines of "+s.name+":"))
		for line := range strings.Lines(s.text) {
			fmt.Fprintln(w, "  "+sanitize(strings.TrimRight(line, "\r\n")))
		}
	}
}
