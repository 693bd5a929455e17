package cli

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
	"muster.internal/internal/domain/lifecycle"
)

// defaultPaceTimeout is how long a paced command waits for each target without --wait or --timeout.
const defaultPaceTimeout = 10 * time.Minute

// A selection is the state of a command that was given --selector.
type selection struct {
	size      int
	confirmed bool
	paced     bool // the command waits for each target although --wait was not given
	// While collecting is set, confirm adds each target's change to changes and makes none.
	collecting bool
	changes    []pendingChange
}

// listSelection prints the targets. The user confirms them later, after their impact.
func (a *app) listSelection(c *cobra.Command, ts []target) {
	for _, t := range ts {
		fmt.Fprintf(a.stderr, "%s  %s %s\n", c.CommandPath(), sanitize(t.id), sanitize(t.name))
	}
	a.shared.selection = &selection{size: len(ts)}
}

// confirmSelection asks the operator once to type the number of targets, unless --yes was given.
func (a *app) confirmSelection(ctx context.Context) error {
	s := a.shared.selection
	if s == nil || s.confirmed {
		return nil
	}
	if !a.shared.yes && !a.shared.dryRun {
		typed, err := a.promptForAnswer(ctx, "", fmt.Sprintf("Type the number of targets (%d) to continue, or anything else to cancel: ", s.size))
		if err != nil {
			return fmt.Errorf("nothing was changed: not confirmed (%w)", err)
		}
		if typed != strconv.Itoa(s.size) {
			return fmt.Errorf("nothing was changed: %q is not %d", sanitize(typed), s.size)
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
func (a *app) forEachSelected(c *cobra.Command, what, selector string, find targetLister, do func(target) error) error {
	ts, err := a.selectTargets(c, what, selector, find)
	if err != nil {
		return err
	}
	if s := &a.shared; isPacedByDefault(c) && (len(ts) > 1 || s.timeout != 0) {
		if s.wait, s.selection.paced = true, true; s.timeout == 0 {
			s.timeout = durationFlag(defaultPaceTimeout / time.Second)
		}
	}
	run := targetRun{app: a, what: what, total: len(ts)}
	if trait.Has(c, trait.Disruptive) {
		ts, err = run.confirmTogether(c, ts, do)
	} else {
		err = a.confirmSelection(c.Context())
	}
	if err != nil {
		return err
	}
	for i, t := range ts {
		fmt.Fprintf(a.stderr, "%d of %d: %s\n", i+1, len(ts), sanitize(t.name))
		if err := do(t); run.mustStop(c, t, err) {
			return fmt.Errorf("stopped at %s, number %d of %d: %w", t.name, i+1, len(ts), err)
		}
	}
	return run.result()
}

// A targetRun records the failures of a command that runs once for each target.
type targetRun struct {
	*app
	what   string
	total  int
	failed [][]string
}

// mustStop records the outcome for t, and reports whether it ends the run.
func (r *targetRun) mustStop(c *cobra.Command, t target, err error) bool {
	if err == nil || errors.Is(err, errDryRun) {
		return false
	}
	r.failed = append(r.failed, []string{sanitize(t.id), orDash(t.name), sanitize(err.Error())})
	return c.Context().Err() != nil || r.shared.wait
}

func (r *targetRun) result() error {
	if len(r.failed) == 0 {
		return nil
	}
	printTable(r.stderr, []string{r.what, "NAME", "ERROR"}, r.failed)
	return fmt.Errorf("%d of %d failed", len(r.failed), r.total)
}

// confirmTogether checks every target's change, and confirms them as one. It returns the targets
// that are left to change, which are none in a dry run.
func (r *targetRun) confirmTogether(c *cobra.Command, ts []target, do func(target) error) (accepted []target, err error) {
	s := r.shared.selection
	s.collecting = true
	for _, t := range ts {
		switch err := do(t); {
		case r.mustStop(c, t, err):
			return nil, fmt.Errorf("nothing was changed: %s: %w", t.name, err)
		case errors.Is(err, errDryRun):
			accepted = append(accepted, t)
		}
	}
	if s.collecting = false; len(accepted) == 0 {
		return nil, nil
	}
	whole := mergeChanges(s.changes)
	if w := whole.whatIf; w != nil && r.shared.wait && len(w.Nodes) > 1 && (w.Event == lifecycle.Quiesce || w.Event == lifecycle.GracefulRemove) {
		whole.impact.Unchecked = append(whole.impact.Unchecked, "with --wait, a replica may first move to a node whose turn is still to come; cordon the nodes to prevent that")
	}
	if r.shared.dryRun {
		if err := r.printDryRun(c, whole); !errors.Is(err, errDryRun) {
			return nil, err
		}
		return nil, nil
	}
	for _, failure := range r.failed {
		r.warn(r.stderr, "%s is left out: %s", failure[1], failure[2])
	}
	return accepted, r.showImpactAndAsk(c, whole, func(*changePreview) error {
		if err := r.confirmSelection(c.Context()); err != nil || !r.shared.yes {
			return err
		}
		return errorOf(r.confirmImpacts(c.Context(), whole.gated)) // do not stop halfway for a missing flag
	})
}

// mergeChanges returns the change that consists of one command's changes to several targets.
func mergeChanges(all []pendingChange) (whole pendingChange) {
	var actions, warnings []string
	var gated api.ImpactPreview
	for _, c := range all {
		if actions = append(actions, c.action); c.warning != "" && !slices.Contains(warnings, c.warning) {
			warnings = append(warnings, c.warning)
		}
		gated.Include(c.gated)
		whole.impact.Nodes = append(whole.impact.Nodes, c.impact.Nodes...)
		whole.impact.Unchecked = slices.Compact(append(whole.impact.Unchecked, c.impact.Unchecked...))
		if w := whole.whatIf; c.whatIf != nil && w != nil {
			w.Nodes, w.Disks = append(w.Nodes, c.whatIf.Nodes...), append(w.Disks, c.whatIf.Disks...)
			w.MACs = append(w.MACs, c.whatIf.MACs...)
		} else if c.whatIf != nil {
			whole.whatIf = new(*c.whatIf)
		}
	}
	whole.action, whole.warning, whole.gated = strings.Join(actions, ", "), strings.Join(warnings, "; "), gated.Modules
	whole.details = func(w io.Writer) {
		for _, c := range all {
			if c.details != nil {
				c.details(w)
			}
		}
	}
	return whole
}
