package cmdutil

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

// defaultPaceTimeout is how long a paced command waits for each target without --wait or --timeout.
const defaultPaceTimeout = 10 * time.Minute

// A selection is the state of a command that was given --selector.
type selection struct {
	size      int
	confirmed bool
	Paced     bool // the command waits for each target although --wait was not given
	// While collecting is set, confirm adds each target's change to changes and makes none.
	Collecting bool
	changes    []Change
}

// ListSelection prints the targets. The user confirms them later, after their impact.
func (a *App) ListSelection(c *cobra.Command, ts []Target) {
	for _, t := range ts {
		fmt.Fprintf(a.Stderr, "%s  %s %s\n", c.CommandPath(), display.Clean(t.ID), display.Clean(t.Name))
	}
	a.Flags.Selection = &selection{size: len(ts)}
}

// confirmSelection asks the operator once to type the number of targets, unless --yes was given.
func (a *App) confirmSelection(ctx context.Context) error {
	s := a.Flags.Selection
	if s == nil || s.confirmed {
		return nil
	}
	if !a.Flags.Yes && !a.Flags.DryRun {
		typed, err := a.promptForAnswer(ctx, "", fmt.Sprintf("Type the number of targets (%d) to continue, or anything else to cancel: ", s.size))
		if err != nil {
			return fmt.Errorf("nothing was changed: not confirmed (%w)", err)
		}
		if typed != strconv.Itoa(s.size) {
			return fmt.Errorf("nothing was changed: %q is not %d", display.Clean(typed), s.size)
		}
	}
	s.confirmed = true
	return nil
}

func isPacedByDefault(c *cobra.Command) bool {
	f := c.Flags()
	return trait.Has(c, trait.Paced) && f.Changed("selector") && !f.Changed("wait") && !f.Changed("dry-run")
}

// forEachSelected asks for confirmation and then calls do for every match. A failure stops the
// remaining calls only if the command waits for each.
func (a *App) forEachSelected(c *cobra.Command, what, selector string, find targetLister, do func(Target) error) error {
	ts, err := a.SelectTargets(c, what, selector, find)
	if err != nil {
		return err
	}
	if s := &a.Flags; isPacedByDefault(c) && (len(ts) > 1 || s.timeout != 0) {
		if s.Wait, s.Selection.Paced = true, true; s.timeout == 0 {
			s.timeout = DurationFlag(defaultPaceTimeout / time.Second)
		}
	}
	run := targetRun{App: a, what: what, total: len(ts)}
	if trait.Has(c, trait.Disruptive) {
		ts, err = run.confirmTogether(c, ts, do)
	} else {
		err = a.confirmSelection(c.Context())
	}
	if err != nil {
		return err
	}
	for i, t := range ts {
		fmt.Fprintf(a.Stderr, "%d of %d: %s\n", i+1, len(ts), display.Clean(t.Name))
		if err := do(t); run.mustStop(c, t, err) {
			return fmt.Errorf("stopped at %s, number %d of %d: %w", t.Name, i+1, len(ts), err)
		}
	}
	return run.result()
}

// A targetRun records the failures of a command that runs once for each target.
type targetRun struct {
	*App
	what   string
	total  int
	failed [][]any
}

// mustStop records the outcome for t, and reports whether it ends the run.
func (r *targetRun) mustStop(c *cobra.Command, t Target, err error) bool {
	if err == nil || errors.Is(err, errDryRun) {
		return false
	}
	r.failed = append(r.failed, []any{t.ID, t.Name, err.Error()})
	return c.Context().Err() != nil || r.Flags.Wait
}

func (r *targetRun) result() error {
	if len(r.failed) == 0 {
		return nil
	}
	r.PrintTable(r.Stderr, []string{r.what, "NAME", "ERROR"}, r.failed)
	return fmt.Errorf("%d of %d failed", len(r.failed), r.total)
}

// confirmTogether checks every target's change, and confirms them as one. It returns the targets
// that are left to change, which are none in a dry run.
func (r *targetRun) confirmTogether(c *cobra.Command, ts []Target, do func(Target) error) (accepted []Target, err error) {
	s := r.Flags.Selection
	s.Collecting = true
	for _, t := range ts {
		switch err := do(t); {
		case r.mustStop(c, t, err):
			return nil, fmt.Errorf("nothing was changed: %s: %w", t.Name, err)
		case errors.Is(err, errDryRun):
			accepted = append(accepted, t)
		}
	}
	if s.Collecting = false; len(accepted) == 0 {
		return nil, nil
	}
	whole := mergeChanges(s.changes)
	if w := whole.WhatIf; w != nil && r.Flags.Wait && len(w.Nodes) > 1 && (w.Event == lifecycle.Quiesce || w.Event == lifecycle.GracefulRemove) {
		whole.Impact.Unchecked = append(whole.Impact.Unchecked, "with --wait, a replica may first move to a node whose turn is still to come; cordon the nodes to prevent that")
	}
	if r.Flags.DryRun {
		if err := r.PrintDryRun(c, whole); !errors.Is(err, errDryRun) {
			return nil, err
		}
		return nil, nil
	}
	for _, failure := range r.failed {
		r.Warn(r.Stderr, "%s is left out: %s", failure[1], failure[2])
	}
	return accepted, r.showImpactAndAsk(c, whole, func(*changePreview) error {
		if err := r.confirmSelection(c.Context()); err != nil || !r.Flags.Yes {
			return err
		}
		return ErrorOf(r.confirmImpacts(c.Context(), whole.Gated)) // do not stop halfway for a missing flag
	})
}

// mergeChanges returns the change that consists of one command's changes to several targets.
func mergeChanges(all []Change) (whole Change) {
	var actions, warnings []string
	var gated api.ImpactPreview
	for _, c := range all {
		if actions = append(actions, c.Action); c.Warning != "" && !slices.Contains(warnings, c.Warning) {
			warnings = append(warnings, c.Warning)
		}
		gated.Include(c.Gated)
		whole.Impact.Nodes = append(whole.Impact.Nodes, c.Impact.Nodes...)
		whole.Impact.Unchecked = slices.Compact(append(whole.Impact.Unchecked, c.Impact.Unchecked...))
		if w := whole.WhatIf; c.WhatIf != nil && w != nil {
			w.Nodes, w.Disks = append(w.Nodes, c.WhatIf.Nodes...), append(w.Disks, c.WhatIf.Disks...)
			w.MACs = append(w.MACs, c.WhatIf.MACs...)
		} else if c.WhatIf != nil {
			whole.WhatIf = new(*c.WhatIf)
		}
	}
	whole.Action, whole.Warning, whole.Gated = strings.Join(actions, ", "), strings.Join(warnings, "; "), gated.Modules
	whole.Details = func(w io.Writer) {
		for _, c := range all {
			if c.Details != nil {
				c.Details(w)
			}
		}
	}
	return whole
}
