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

// These are the settings of "machine logs --setup --follow".
const (
	// setupLogRetryDelay is the pause between attempts while the control plane is unreachable.
	setupLogRetryDelay = time.Second
	// setupLogPollTimeout is how long a request waits for new lines. The timeout on a terminal is
	// shorter, so that the elapsed time in the progress bar keeps advancing.
	setupLogPollTimeout         = 20 * time.Second
	setupLogTerminalPollTimeout = time.Second

	progressBarWidth = 24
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
	// If the machine was already approved, its setup may have ended long ago, so it need not be rebooting.
	if r.State != api.Approved && !a.Structured() {
		fmt.Fprintln(a.Stderr, "the machine is rebooting; check that it comes online: muster machine ls")
	}
	return nil
}

// attemptToWatch returns the attempt number of the machine's running or completed setup. If the machine
// awaits setup, it first waits until an operator approves a setup.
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
		previousAttempt := r.SetupAttempt
		printedReason := ""
		// The function returns what it is still waiting for, or "" to end the wait.
		err := a.Await(ctx, func(ctx context.Context) (string, error) {
			current, err := f.Registration(ctx, r.ServerUUID)
			switch {
			case err == nil:
				r = current
			case !cmdutil.IsTransient(err):
				return "", err
			}
			if r.State != api.AwaitingSetup || r.SetupAttempt != previousAttempt {
				return "", nil
			}
			if r.DisconnectReason != printedReason {
				printConnectivity(a, r.DisconnectReason)
				printedReason = r.DisconnectReason
			}
			return "approval", nil
		})
		if err != nil {
			return 0, err
		}
		if r.SetupAttempt > previousAttempt {
			return r.SetupAttempt, nil
		}
	}
	p := api.Problemf(api.CodeConflict, "machine %s is %s: there is no setup to watch", r.ServerUUID, r.State)
	p.State = string(r.State)
	return 0, p
}

// printConnectivity prints that a new machine has lost its connection to its booter or, if
// disconnectReason is empty, that it has reconnected.
func printConnectivity(a *cmdutil.App, disconnectReason string) {
	if disconnectReason == "" {
		fmt.Fprintln(a.Stderr, "the machine reconnected to the boot bus")
		return
	}
	fmt.Fprintf(a.Stderr, "the machine is disconnected and cannot be approved: %s\n", display.Clean(disconnectReason))
}

// A setupWatcher displays the progress of one setup.
type setupWatcher struct {
	*cmdutil.App
	w          io.Writer
	barVisible bool  // the terminal's last line holds a progress bar
	last       int64 // the number of the last log line that was printed
}

// watchSetup follows one setup until it ends, across control plane restarts.
func watchSetup(ctx context.Context, a *cmdutil.App, f api.Fleet, uuid string, attempt int64) error {
	s := &setupWatcher{App: a, w: a.Stdout}
	defer s.clearBar()
	defer a.BeginStage("waiting for the setup to end")()
	wasUnreachable := false
	for {
		l, err := f.InstallLog(ctx, api.InstallQuery{ServerUUID: uuid, Attempt: attempt, After: s.last, Wait: s.pollTimeout()})
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case cmdutil.IsTransient(err):
			if !wasUnreachable {
				s.clearBar()
				fmt.Fprintf(a.Stderr, "control plane unreachable; setup continues, and watching resumes when it is back (%v)\n", err)
			}
			wasUnreachable = true
			if err := ctxtime.Sleep(ctx, setupLogRetryDelay); err != nil {
				return err
			}
			continue
		case err != nil:
			return err
		}
		wasUnreachable = false
		if err := s.update(l); err != nil {
			return err
		}
		if l.Outcome != api.InstallRunning {
			return s.printOutcome(ctx, f, l)
		}
	}
}

func (s *setupWatcher) pollTimeout() time.Duration {
	if s.Terminal && !s.Structured() {
		return setupLogTerminalPollTimeout
	}
	return setupLogPollTimeout
}

// update prints the new lines in l. On a terminal, it also redraws the progress bar below them.
func (s *setupWatcher) update(l api.InstallLog) error {
	if s.Structured() {
		for _, line := range l.Lines {
			if err := s.WriteStreamItem(s.w, line); err != nil {
				return err
			}
			s.last = line.N
		}
		return nil
	}
	s.clearBar()
	s.printLines(l)
	if s.Terminal && l.Outcome == api.InstallRunning {
		fmt.Fprint(s.w, s.progressBar(l))
		s.barVisible = true
	}
	return nil
}

// printLines prints the lines of l, and marks each gap where the control plane has dropped lines.
func (s *setupWatcher) printLines(l api.InstallLog) {
	for _, line := range l.Lines {
		if line.N > s.last+1 {
			fmt.Fprintln(s.w, s.Colorize(cmdutil.Dim, fmt.Sprintf("          (%s omitted)", api.Count(line.N-s.last-1, "line"))))
		}
		s.last = line.N
		fmt.Fprintln(s.w, formatLogLine(s.App, line))
	}
	s.last = max(s.last, l.Last)
}

// formatLogLine formats a log line: a step with its percentage, or indented script
// output.
func formatLogLine(a *cmdutil.App, l api.InstallLine) string {
	at := l.At.UTC().Format(time.TimeOnly)
	if l.Step == "" {
		return fmt.Sprintf("%s        %s", a.Colorize(cmdutil.Dim, at), display.Clean(l.Text))
	}
	style := cmdutil.Bold
	switch l.Step {
	case "failed":
		style = cmdutil.Red
	case "complete":
		style = cmdutil.Green
	}
	step := a.Colorize(style, fmt.Sprintf("%-10s", l.Step))
	line := fmt.Sprintf("%s  %3d%%  %s  %s", a.Colorize(cmdutil.Dim, at), l.Percent, step, display.Clean(l.Text))
	return strings.TrimRight(line, " ")
}

func (s *setupWatcher) progressBar(l api.InstallLog) string {
	filled := l.Percent * progressBarWidth / 100
	done := s.Colorize(cmdutil.Green, strings.Repeat("#", filled))
	remaining := strings.Repeat("-", progressBarWidth-filled)
	elapsed := s.Colorize(cmdutil.Dim, display.ShortDuration(s.Now().Sub(l.StartedAt)))
	return fmt.Sprintf("[%s%s] %3d%%  %s  %s", done, remaining, l.Percent, display.Clean(l.Step), elapsed)
}

// clearBar erases the progress bar.
func (s *setupWatcher) clearBar() {
	if s.barVisible {
		fmt.Fprint(s.w, "\r\x1b[K")
		s.barVisible = false
	}
}

// printOutcome prints the result of a setup that has ended, and returns an error unless it succeeded.
func (s *setupWatcher) printOutcome(ctx context.Context, f api.Fleet, l api.InstallLog) error {
	if s.Structured() {
		l.Lines = []api.InstallLine{} // update has already printed the lines.
		if err := s.WriteStreamItem(s.w, l); err != nil {
			return err
		}
	}
	if l.Outcome == api.InstallComplete {
		if !s.Structured() {
			if r, err := f.Registration(ctx, l.ServerUUID); err == nil {
				printRegistrationResult(s.w, r, "approved")
			}
		}
		return nil
	}
	return cmdutil.WithHint(
		fmt.Errorf("setup of %s failed: %s", l.ServerUUID, display.Clean(cmp.Or(l.Reason, "no reason was given"))),
		"muster machine logs --setup "+l.ServerUUID,
	)
}

// showSetupLog prints the log of one setup, and returns an error if that setup failed.
func showSetupLog(ctx context.Context, a *cmdutil.App, f api.Fleet, q api.InstallQuery) error {
	l, err := f.InstallLog(ctx, q)
	if err != nil {
		return err
	}
	if err := a.PrintResult(l, func(w io.Writer) { printInstallLog(a, w, l) }); err != nil {
		return err
	}
	if l.Outcome == api.InstallFailed {
		return fmt.Errorf("setup of %s failed: %s", l.ServerUUID, cmp.Or(l.Reason, "no reason given"))
	}
	return nil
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
