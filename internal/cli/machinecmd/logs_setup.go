package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/sys/ctxtime"
)

// Settings of "machine logs --setup --follow". A terminal polls more often, to update the
// elapsed time.
const (
	pollInterval  = time.Second
	watchWait     = 20 * time.Second
	watchTerminal = time.Second
	barWidth      = 24
)

// followSetup prints the log of the machine's current or next setup until it ends.
func followSetup(ctx context.Context, a *cmdutil.App, f api.Fleet, ref string) error {
	r, err := find.Registration(ctx, f, ref)
	if err != nil {
		return err
	}
	attempt, err := attemptToWatch(ctx, a, f, r)
	if err != nil {
		return err
	}
	if err := watchSetup(ctx, a, f, r.ServerUUID, attempt); err != nil {
		return err
	}
	if r.State != api.Approved && !a.Structured() { // otherwise the setup had ended before, possibly long ago
		fmt.Fprintln(a.Stderr, "the machine is rebooting; check that it comes online: muster machine ls")
	}
	return nil
}

// attemptToWatch returns the attempt number of the running or completed setup, or
// waits for the next one to be approved.
func attemptToWatch(ctx context.Context, a *cmdutil.App, f api.Fleet, r api.Registration) (int64, error) {
	switch r.State {
	case api.SettingUp:
		return r.SetupAttempt, nil
	case api.Approved:
		if r.SetupAttempt > 0 {
			return r.SetupAttempt, nil // The log of the completed setup is still available.
		}
	case api.AwaitingSetup:
		fmt.Fprintf(a.Stderr, "waiting for approval (muster machine approve %s)\n", find.Argument(ctx, f, r))
		before, away := r.SetupAttempt, ""
		err := a.Await(ctx, func(ctx context.Context) (string, error) {
			now, err := f.Registration(ctx, r.ServerUUID)
			switch {
			case err == nil:
				r = now
			case !cmdutil.IsTransient(err):
				return "", err
			}
			if r.State != api.AwaitingSetup || r.SetupAttempt != before {
				return "", nil
			}
			away = printConnectivityChange(a, r.DisconnectReason, away)
			return "approval", nil
		})
		if err != nil {
			return 0, err
		}
		if r.SetupAttempt > before {
			return r.SetupAttempt, nil
		}
	}
	p := api.Problemf(api.CodeConflict, "machine %s is %s: there is no setup to watch", r.ServerUUID, r.State)
	p.State = string(r.State)
	return 0, p
}

// printConnectivityChange prints a message when a machine disconnects from or
// reconnects to the boot bus, and returns now.
func printConnectivityChange(a *cmdutil.App, now, before string) string {
	switch {
	case now == before:
	case now == "":
		fmt.Fprintln(a.Stderr, "the machine reconnected to the boot bus")
	default:
		fmt.Fprintf(a.Stderr, "the machine is disconnected and cannot be approved: %s\n", display.Clean(now))
	}
	return now
}

// A setupWatcher displays the progress of one installation.
type setupWatcher struct {
	*cmdutil.App
	w          io.Writer
	barVisible bool // the last line holds a progress bar
	last       int64
}

// watchSetup follows one setup until it ends, across control plane restarts.
func watchSetup(ctx context.Context, a *cmdutil.App, f api.Fleet, uuid string, attempt int64) error {
	v := &setupWatcher{App: a, w: a.Stdout}
	defer v.clearBar()
	defer a.BeginStage("waiting for the setup to end")()
	away := false
	for {
		l, err := f.InstallLog(ctx, api.InstallQuery{ServerUUID: uuid, Attempt: attempt, After: v.last, Wait: v.pollTimeout()})
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil && cmdutil.IsTransient(err):
			if !away {
				v.clearBar()
				fmt.Fprintf(a.Stderr, "control plane unreachable; setup continues, and watching resumes when it is back (%v)\n", err)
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
	if v.Terminal && !v.Structured() {
		return watchTerminal
	}
	return watchWait
}

func (v *setupWatcher) update(l api.InstallLog) error {
	if v.Structured() {
		for _, line := range l.Lines {
			if err := v.WriteStreamItem(v.w, line); err != nil {
				return err
			}
			v.last = line.N
		}
		return nil
	}
	v.clearBar()
	v.printLines(l)
	if v.Terminal && l.Outcome == api.InstallRunning {
		fmt.Fprint(v.w, v.progressBar(l))
		v.barVisible = true
	}
	return nil
}

func (v *setupWatcher) printLines(l api.InstallLog) {
	for _, line := range l.Lines {
		if line.N > v.last+1 {
			fmt.Fprintln(v.w, v.Colorize(cmdutil.Dim, fmt.Sprintf("          (%s omitted)", api.Count(line.N-v.last-1, "line"))))
		}
		v.last = line.N
		fmt.Fprintln(v.w, formatLogLine(v.App, line))
	}
	v.last = max(v.last, l.Last)
}

// formatLogLine formats a log line: a step with its percentage, or indented script
// output.
func formatLogLine(a *cmdutil.App, l api.InstallLine) string {
	at := l.At.UTC().Format(time.TimeOnly)
	if l.Step == "" {
		return fmt.Sprintf("%s        %s", a.Colorize(cmdutil.Dim, at), display.Clean(l.Text))
	}
	paint := cmdutil.Bold
	switch l.Step {
	case "failed":
		paint = cmdutil.Red
	case "complete":
		paint = cmdutil.Green
	}
	return strings.TrimRight(fmt.Sprintf("%s  %3d%%  %s  %s", a.Colorize(cmdutil.Dim, at), l.Percent, a.Colorize(paint, fmt.Sprintf("%-10s", l.Step)), display.Clean(l.Text)), " ")
}

func (v *setupWatcher) progressBar(l api.InstallLog) string {
	full := l.Percent * barWidth / 100
	return fmt.Sprintf("[%s%s] %3d%%  %s  %s", v.Colorize(cmdutil.Green, strings.Repeat("#", full)), strings.Repeat("-", barWidth-full), l.Percent,
		display.Clean(l.Step), v.Colorize(cmdutil.Dim, display.ShortDuration(v.Now().Sub(l.StartedAt))))
}

// clearBar erases the progress bar.
func (v *setupWatcher) clearBar() {
	if v.barVisible {
		fmt.Fprint(v.w, "\r\x1b[K")
		v.barVisible = false
	}
}

func (v *setupWatcher) printOutcome(ctx context.Context, f api.Fleet, l api.InstallLog) error {
	if v.Structured() {
		l.Lines = []api.InstallLine{}
		if err := v.WriteStreamItem(v.w, l); err != nil {
			return err
		}
	}
	if l.Outcome == api.InstallComplete {
		if !v.Structured() {
			if r, err := f.Registration(ctx, l.ServerUUID); err == nil {
				printRegistrationResult(v.w, r, "approved")
			}
		}
		return nil
	}
	return cmdutil.WithHint(
		fmt.Errorf("setup of %s failed: %s", l.ServerUUID, display.Clean(cmp.Or(l.Reason, "no reason was given"))),
		"muster machine logs --setup "+l.ServerUUID,
	)
}

// showSetupLog prints the log of one setup, and fails if that setup did.
func showSetupLog(ctx context.Context, a *cmdutil.App, f api.Fleet, q api.InstallQuery) error {
	l, err := f.InstallLog(ctx, q)
	if err != nil {
		return err
	}
	err = a.PrintResult(l, func(w io.Writer) { printInstallLog(a, w, l) })
	if err == nil && l.Outcome == api.InstallFailed {
		return fmt.Errorf("setup of %s failed: %s", l.ServerUUID, cmp.Or(l.Reason, "no reason given"))
	}
	return err
}

func printInstallLog(a *cmdutil.App, w io.Writer, l api.InstallLog) {
	took := a.Now().Sub(l.StartedAt)
	if l.EndedAt != nil {
		took = l.EndedAt.Sub(l.StartedAt)
	}
	a.PrintFields(w,
		"machine", l.ServerUUID,
		"operation", l.OperationID,
		"attempt", l.Attempt,
		"started", l.StartedAt.UTC().Format(time.DateTime)+" UTC",
		"duration", display.ShortDuration(took),
		"outcome", display.Install(l.Outcome),
		"reason", l.Reason,
	)
	fmt.Fprintln(w)
	(&setupWatcher{App: a, w: w}).printLines(l)
	for _, s := range []struct{ name, text string }{{"standard output", l.Stdout}, {"standard error", l.Stderr}} {
		if strings.TrimSpace(s.text) == "" {
			continue
		}
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Dim, "last lines of "+s.name+":"))
		for line := range strings.Lines(s.text) {
			fmt.Fprintln(w, "  "+display.Clean(strings.TrimRight(line, "\r\n")))
		}
	}
}
