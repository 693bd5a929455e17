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

// passingTime is how long a wait tolerates a failure that may pass.
const passingTime = 2 * time.Minute

// MayPass marks err as a failure of a Condition that can end without a person, such as when an agent
// reconnects. WaitUntil reports pending in its place, until such failures have lasted for two minutes.
func MayPass(pending string, err error) error { return &passingError{err, pending} }

type passingError struct {
	error
	pending string
}

func (e *passingError) Unwrap() error { return e.error }

// waitNotes are what a Condition has noted besides its result.
type waitNotes struct {
	exit  work.Exit
	stage string
}

type notesKey struct{}

// NoteExit lets a Condition name the command that ends what it waits for. WaitUntil prints the command if
// the wait is long, or times out.
func NoteExit(ctx context.Context, exit work.Exit) {
	if notes, waiting := ctx.Value(notesKey{}).(*waitNotes); waiting {
		notes.exit = exit
	}
}

// NoteStage lets a Condition say more precisely what it waits for in this poll, such as a stage of a boot that
// a poll can miss. WaitUntil prints each new stage with the elapsed time.
func NoteStage(ctx context.Context, pending string) {
	if notes, waiting := ctx.Value(notesKey{}).(*waitNotes); waiting {
		notes.stage = pending
	}
}

// WaitForAll waits for each condition in turn. One that has been met is not checked again.
func WaitForAll(conditions []Condition) Condition {
	return func(ctx context.Context) (string, error) {
		for ; len(conditions) > 0; conditions = conditions[1:] {
			if pending, err := conditions[0](ctx); pending != "" || err != nil {
				return pending, err
			}
			NoteExit(ctx, work.Exit{}) // it would not end the next one
		}
		return "", nil
	}
}

// PrintResultAndWait prints the result of an asynchronous change and, with --wait, waits for
// done. JSON and YAML are printed after the wait, so done may update *result.
func (a *App) PrintResultAndWait(ctx context.Context, result any, done Condition, printText func(io.Writer)) error {
	if !a.Flags.Wait {
		return a.PrintResult(result, printText)
	}
	if !a.Structured() {
		printText(a.Stdout)
	}
	if err := a.WaitUntil(ctx, done); err != nil {
		return err
	}
	return a.PrintResult(result, func(w io.Writer) { fmt.Fprintln(w, "done") })
}

// waitingFor begins each line about a Condition.
const waitingFor = "waiting for "

// Await polls done until it holds or fails. It prints nothing unless that is slow; see BeginStage.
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

// WaitUntil is Await for --wait. It prints each change of what it waits for, ends when --timeout passes, and
// keeps waiting while the control plane is unreachable.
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
	failingSince time.Time // of the failures that may pass
	notes        waitNotes

	pending, stage string // of the previous poll
	printedExit    work.Exit
}

func (w *waiter) poll(ctx context.Context) (string, error) {
	a := w.app
	w.notes.stage = ""
	pending, err := w.done(ctx)
	if passing, mayPass := errors.AsType[*passingError](err); mayPass {
		w.failingSince = cmp.Or(w.failingSince, a.Now())
		if a.Now().Sub(w.failingSince) < passingTime {
			pending, err = passing.pending, nil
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

func (w *waiter) printChanges(pending string) {
	a := w.app
	if pending != w.pending && !a.Structured() {
		fmt.Fprintln(a.Stderr, waitingFor+display.Clean(pending))
	}
	isNewStage := w.notes.stage != "" && w.notes.stage != w.stage
	if isNewStage && !a.Structured() {
		a.stages.set(waitingFor + w.notes.stage)
		a.stages.print()
	}
	w.pending, w.stage = pending, w.notes.stage
	isNewExit := w.notes.exit.Command != "" && w.notes.exit != w.printedExit
	if isNewExit && a.Now().Sub(w.began) >= work.LongWait {
		a.Warn(a.Stderr, "still waiting after %s; %s", display.ExactDuration(work.LongWait), w.notes.exit)
		w.printedExit = w.notes.exit
	}
}

// WithBlocker appends to pending the planner's reason why a node or disk is not making
// progress, if there is one.
func WithBlocker(ctx context.Context, f api.Fleet, kind api.Subject, id, pending string) (string, error) {
	return withBlocker(ctx, f, kind, id, pending, func(api.PlanLine) bool { return false })
}

// WithPolicyBlocker is WithBlocker for a node that has yet to reach its policy. That does not depend
// on the node's turn in a rollout, so it leaves out the lines that refer to that rollout.
func WithPolicyBlocker(ctx context.Context, f api.Fleet, n api.NodeDetail, pending string) (string, error) {
	return withBlocker(ctx, f, api.SubjectNode, n.ID, pending, func(l api.PlanLine) bool {
		return slices.ContainsFunc(n.Commands, func(c api.NodeCommand) bool {
			return c.Turn != nil && l.Rollout == c.Turn.Rollout
		})
	})
}

func withBlocker(ctx context.Context, f api.Fleet, kind api.Subject, id, pending string, isUnrelated func(api.PlanLine) bool) (string, error) {
	x, err := f.Explain(ctx, kind, id)
	if err != nil {
		return "", err
	}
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
