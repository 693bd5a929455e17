package cmdutil

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
	"muster.internal/internal/sys/ctxtime"
)

// Polling for --wait starts quickly, because most changes take effect at once, and
// then slows down.
const (
	minWaitInterval = 100 * time.Millisecond
	maxWaitInterval = 2 * time.Second
)

// A Condition returns what a change is still waiting for, or "" once it has
// taken effect. It returns an error if the change failed.
type Condition func(ctx context.Context) (pending string, err error)

// temporaryErrorTimeout is how long WaitUntil tolerates errors that are marked with MayPass.
const temporaryErrorTimeout = 2 * time.Minute

// MayPass marks a Condition's error as temporary: its cause can go away by itself, for example when an
// agent reconnects. WaitUntil keeps waiting, and prints the text in pendingText instead of the error. It
// returns the error only once temporary errors have lasted for two minutes.
func MayPass(pendingText string, err error) error { return &temporaryError{err, pendingText} }

type temporaryError struct {
	error
	pending string
}

func (e *temporaryError) Unwrap() error { return e.error }

// waitNotes holds what a Condition has passed to NoteExit and NoteStage.
type waitNotes struct {
	exit  work.Exit
	stage string
}

type notesKey struct{}

// NoteExit lets a Condition name the command with which an operator can end the wait. WaitUntil prints
// that command if the wait is long, or times out.
func NoteExit(ctx context.Context, exit work.Exit) {
	if notes, waiting := ctx.Value(notesKey{}).(*waitNotes); waiting {
		notes.exit = exit
	}
}

// NoteStage lets a Condition describe in more detail what it is waiting for in the current poll, such as
// the step that a boot has reached. WaitUntil prints each new stage with the elapsed time.
func NoteStage(ctx context.Context, pending string) {
	if notes, waiting := ctx.Value(notesKey{}).(*waitNotes); waiting {
		notes.stage = pending
	}
}

// WaitForAll returns a Condition that waits for each of conditions in turn. A condition that has been
// met is not checked again.
func WaitForAll(conditions []Condition) Condition {
	return func(ctx context.Context) (string, error) {
		for ; len(conditions) > 0; conditions = conditions[1:] {
			pending, err := conditions[0](ctx)
			if err != nil {
				return pending, err
			}
			if pending != "" {
				return pending, nil
			}
			// Clear the command that this condition suggested, since it would not end the next wait.
			NoteExit(ctx, work.Exit{})
		}
		return "", nil
	}
}

// PrintResultAndWait prints the result of an asynchronous change and, with --wait, waits until
// the condition done is met. JSON and YAML are printed after the wait, so the condition may update the
// value that result points to.
func (a *App) PrintResultAndWait(ctx context.Context, result any, done Condition, printText func(io.Writer)) error {
	return a.PrintCancellationAndWait(ctx, result, nil, done, printText)
}

// PrintCancellationAndWait is PrintResultAndWait for a command that calls work off. unstoppable describes the
// work for which it has come too late. If there is any, the command warns of it, and never prints "done".
func (a *App) PrintCancellationAndWait(ctx context.Context, result any, unstoppable []string, done Condition, printText func(io.Writer)) error {
	if !a.Structured() {
		printText(a.Stdout)
	}
	for _, text := range unstoppable {
		a.Warn(a.Stderr, "%s", text)
	}
	if a.Flags.Wait {
		if err := a.WaitUntil(ctx, done); err != nil {
			return err
		}
	}
	return a.PrintResult(result, func(w io.Writer) {
		if a.Flags.Wait && len(unstoppable) == 0 {
			fmt.Fprintln(w, "done")
		}
	})
}

// waitingFor is the prefix of each progress line that says what a command is waiting for.
const waitingFor = "waiting for "

// Await polls the condition done until it is met or returns an error. It prints progress only if the
// wait is slow; see BeginStage.
func (a *App) Await(ctx context.Context, done Condition) error {
	defer a.BeginStage(waitingFor + "the control plane")()
	for interval := minWaitInterval; ; interval = backoff.Next(interval, minWaitInterval, maxWaitInterval) {
		pending, err := done(ctx)
		if err != nil {
			return err
		}
		if pending == "" {
			return nil
		}
		a.stages.set(waitingFor + pending)
		if err := ctxtime.Sleep(ctx, interval); err != nil {
			return err
		}
	}
}

// WaitUntil implements --wait. Like Await it polls the given condition, but it also prints each change
// of what it is waiting for, gives up after --timeout, and keeps waiting while the control plane is
// unreachable.
func (a *App) WaitUntil(ctx context.Context, done Condition) error {
	w := &waiter{app: a, done: done, began: a.Now()}
	limited := context.WithValue(ctx, notesKey{}, &w.notes)
	if a.Flags.timeout != 0 {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(limited, time.Duration(a.Flags.timeout)*time.Second)
		defer cancel()
	}
	err := a.Await(limited, w.poll)
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if limited.Err() == nil {
		return err
	}
	return WithHint(
		fmt.Errorf("timed out after %s waiting for %s", &a.Flags.timeout, cmp.Or(w.pending, "the control plane")),
		"the change was not canceled; check it with muster status"+w.notes.exit.Suffix(),
	)
}

// A waiter holds the state of one WaitUntil.
type waiter struct {
	app          *App
	done         Condition
	began        time.Time
	failingSince time.Time // when the current series of temporary errors began, or zero
	notes        waitNotes

	pending, stage string // what the previous poll was waiting for
	printedExit    work.Exit
}

// poll checks the condition once, and prints what has changed. It treats a temporary error or an
// unreachable control plane as a reason to keep waiting.
func (w *waiter) poll(ctx context.Context) (string, error) {
	a := w.app
	w.notes.stage = ""
	pending, err := w.done(ctx)
	if temporary, ok := errors.AsType[*temporaryError](err); ok {
		w.failingSince = cmp.Or(w.failingSince, a.Now())
		if a.Now().Sub(w.failingSince) < temporaryErrorTimeout {
			pending, err = temporary.pending, nil
		}
	} else {
		w.failingSince = time.Time{}
	}
	if err != nil {
		if ctx.Err() != nil || !IsTransient(err) {
			return "", err
		}
		pending = "the control plane to be reachable"
	}
	if pending == "" {
		return "", nil
	}
	w.printChanges(pending)
	return cmp.Or(w.stage, pending), nil
}

// printChanges prints what the condition is waiting for (pendingText) and the detail that it passed to
// NoteStage, each only if it has changed since the previous poll. After a long wait it also prints the
// command that would end the wait.
func (w *waiter) printChanges(pendingText string) {
	a := w.app
	if pendingText != w.pending && !a.Structured() {
		fmt.Fprintln(a.Stderr, waitingFor+display.Clean(pendingText))
	}
	isNewStage := w.notes.stage != "" && w.notes.stage != w.stage
	if isNewStage && !a.Structured() {
		a.stages.set(waitingFor + w.notes.stage)
		a.stages.print()
	}
	w.pending, w.stage = pendingText, w.notes.stage
	isNewExit := w.notes.exit.Command != "" && w.notes.exit != w.printedExit
	if isNewExit && a.Now().Sub(w.began) >= work.LongWait {
		a.Warn(a.Stderr, "still waiting after %s; %s", display.ExactDuration(work.LongWait), w.notes.exit)
		w.printedExit = w.notes.exit
	}
}

// WithBlocker takes a text that says what a command is waiting for (pendingText), and appends the
// planner's reason why the node or disk with the given ID is not making progress, if there is one.
func WithBlocker(ctx context.Context, f api.Fleet, kind api.Subject, id, pendingText string) (string, error) {
	return withBlocker(ctx, f, kind, id, pendingText, func(api.PlanLine) bool { return false })
}

// WithPolicyBlocker is like WithBlocker, for a node that has yet to reach the state that its policy asks
// for, such as drained. It omits the reasons that concern a rollout in which the node awaits its turn,
// because reaching that state does not depend on the rollout.
func WithPolicyBlocker(ctx context.Context, f api.Fleet, n api.NodeDetail, pending string) (string, error) {
	return withBlocker(ctx, f, api.SubjectNode, n.ID, pending, func(l api.PlanLine) bool {
		return slices.ContainsFunc(n.Commands, func(c api.NodeCommand) bool {
			return c.Turn != nil && l.Rollout == c.Turn.Rollout
		})
	})
}

// withBlocker implements WithBlocker, and ignores the planner's lines for which isUnrelated is true.
func withBlocker(ctx context.Context, f api.Fleet, kind api.Subject, id, pending string,
	isUnrelated func(api.PlanLine) bool) (string, error) {
	x, err := f.Explain(ctx, kind, id)
	if err != nil {
		return "", err
	}
	// The planner has steps to take next, but takes none while planning is paused.
	if len(x.Next) > 0 {
		target, err := f.Target(ctx)
		if err != nil {
			return "", err
		}
		if !target.Planning {
			return pending + ": planning is paused (muster admin blueprint enable)", nil
		}
	}
	reasons := slices.DeleteFunc(slices.Concat(x.Refused, x.Waits), isUnrelated)
	if len(reasons) > 0 {
		pending += ": " + reasons[0].Text
	}
	if len(reasons) > 1 {
		pending += fmt.Sprintf(" (and %d more: %s)", len(reasons)-1, explainCommand(kind, x.Title))
	}
	return pending, nil
}
