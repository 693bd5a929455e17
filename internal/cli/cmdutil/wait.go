package cmdutil

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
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

type exitKey struct{}

// NoteExit lets a Condition name the command that ends what it waits for. WaitUntil prints the command if
// the wait is long, or times out.
func NoteExit(ctx context.Context, exit work.Exit) {
	if noted, waiting := ctx.Value(exitKey{}).(*work.Exit); waiting {
		*noted = exit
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

// WaitUntil polls done until it holds, fails, or --timeout passes. It keeps waiting
// while the control plane is unreachable.
func (a *App) WaitUntil(ctx context.Context, done Condition) error {
	var exit, printedExit work.Exit
	limited, began := context.WithValue(ctx, exitKey{}, &exit), a.Now()
	if a.Flags.timeout != 0 {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(limited, time.Duration(a.Flags.timeout)*time.Second)
		defer cancel()
	}
	var last string
	var failingSince time.Time
	for interval := minWaitInterval; limited.Err() == nil; interval = backoff.Next(interval, minWaitInterval, maxWaitInterval) {
		pending, err := done(limited)
		if passing, ok := errors.AsType[*passingError](err); !ok {
			failingSince = time.Time{}
		} else if failingSince = cmp.Or(failingSince, a.Now()); a.Now().Sub(failingSince) < passingTime {
			pending, err = passing.pending, nil
		}
		switch {
		case err != nil && limited.Err() != nil:
			continue
		case err != nil && IsTransient(err):
			pending = "the control plane to be reachable"
		case err != nil || pending == "":
			return err
		}
		if pending != last && !a.Structured() {
			fmt.Fprintf(a.Stderr, "waiting for %s\n", display.Clean(pending))
		}
		if exit != printedExit && exit.Command != "" && a.Now().Sub(began) >= work.LongWait {
			a.Warn(a.Stderr, "still waiting after %s; %s", display.ExactDuration(work.LongWait), exit)
			printedExit = exit
		}
		last = pending
		_ = ctxtime.Sleep(limited, interval) // the loop condition handles cancellation
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return WithHint(
		fmt.Errorf("timed out after %s waiting for %s", &a.Flags.timeout, cmp.Or(last, "the control plane")),
		"the change was not canceled; check it with muster status"+exit.Suffix(),
	)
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
			return c.Turn != nil && strings.Contains(l.Text, c.Turn.Rollout)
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
		pending += fmt.Sprintf(" (and %d more: %s)", len(reasons)-1, explainCommand(kind, api.ShortID(id)))
	}
	return pending, nil
}
