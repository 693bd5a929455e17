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
)

// A Target is one of several objects that a command acts on.
type Target struct {
	ID, Name string
}

// A targetLister lists the objects that a command can act on and that match selector.
type targetLister func(ctx context.Context, f Fleet, selector string) ([]Target, error)

// A Finder finds the targets of a command.
type Finder struct {
	ByName     func(ctx context.Context, f Fleet, name string) (Target, error) // nil if it takes one name only
	BySelector targetLister                                                    // nil if it has no --selector
}

// Named returns the distinct targets that have these names. A mistyped name fails all of them, so that
// nothing is changed.
func (find Finder) Named(ctx context.Context, f Fleet, names []string) (ts []Target, err error) {
	for _, name := range names {
		t, err := find.ByName(ctx, f, name)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(ts, func(o Target) bool { return o.ID == t.ID }) {
			ts = append(ts, t)
		}
	}
	return ts, nil
}

// SelectorVar defines the flag --selector. Its usage begins with purpose, such as "filter".
func SelectorVar(c *cobra.Command, to *string, purpose string) {
	c.Flags().StringVarP(to, "selector", "l", "", purpose+" by labels or properties, such as rack=r1,host!=web3 (see muster help selectors)")
}

// WithTargets makes a command that acts on one object run once for each of several: for the matches of
// --selector or, if its usage line has what with three dots, for the names in that place. A command that asks
// for a serial number still asks for each object. If what names two arguments, a target's ID holds both,
// separated by a space. own lists the flags whose value cannot be shared by several objects.
func (a *App) WithTargets(c *cobra.Command, what string, find Finder, own ...string) *cobra.Command {
	one, check := c.RunE, c.Args
	if check == nil {
		check = usageArgs
	}
	var selector string
	if find.BySelector != nil {
		SelectorVar(c, &selector, "instead of "+what+": select")
	}
	countNames := func(args []string) int {
		if _, following, takesSeveral := strings.Cut(c.Use, " "+what+"..."); takesSeveral {
			return len(args) - len(strings.Fields(following))
		}
		return 0
	}
	c.Args = func(c *cobra.Command, args []string) error {
		several := countNames(args) > 1
		for _, name := range append(own, "serial") {
			if (selector != "" || several) && c.Flags().Changed(name) {
				return Usagef("--%s applies to a single target and cannot be used with --selector or several names", name)
			}
		}
		switch {
		case several && a.Flags.Yes && trait.Has(c, trait.SerialRequired):
			return Usagef("--yes cannot be used with several machines here: each must be confirmed by its serial number")
		case selector == "":
			return check(c, args)
		case countNames(args) > 0:
			return Usagef("specify either machines or --selector")
		}
		return check(c, append(strings.Fields(what), args...))
	}
	c.RunE = func(c *cobra.Command, args []string) (err error) {
		var ts []Target
		switch n := countNames(args); {
		case selector != "":
			ts, err = a.SelectTargets(c, what, selector, find.BySelector)
		case n > 1:
			ts, err = a.nameTargets(c, args[:n], find)
			args = args[n:]
		default:
			return one(c, args)
		}
		if err != nil {
			return err
		}
		ctx := c.Context()
		return a.forEachSelected(c, what, ts, func(t Target) error {
			c.SetContext(context.WithValue(ctx, targetKey{}, t.ID))
			return one(c, append(strings.SplitN(t.ID, " ", len(strings.Fields(what))), args...))
		})
	}
	return c
}

type targetKey struct{}

// IsTargetID reports whether an argument is the ID of a target that WithTargets has found. It must not be
// looked up again: as a name, it could stand for another machine than the one that the user confirms.
func IsTargetID(ctx context.Context, arg string) bool { return ctx.Value(targetKey{}) == arg }

// nameTargets returns the targets of a command that was given several names, and lists them if it asks first.
func (a *App) nameTargets(c *cobra.Command, names []string, find Finder) ([]Target, error) {
	f, err := a.Connect(c.Context())
	if err != nil {
		return nil, err
	}
	ts, err := find.Named(c.Context(), f, names)
	if err != nil {
		return nil, err
	}
	if trait.Has(c, trait.Prompting) {
		a.ListSelection(ts)
	} else {
		a.Flags.Selection = &selection{size: len(ts)}
	}
	a.Flags.Selection.named = true
	return ts, nil
}

// CheckSelector returns an error if selector is malformed.
func CheckSelector(selector string) error {
	_, err := api.ParseSelector(selector)
	return err
}

// SelectTargets returns the matches of selector, and lists them for the user to confirm.
func (a *App) SelectTargets(c *cobra.Command, what, selector string, find targetLister) ([]Target, error) {
	if err := CheckSelector(selector); err != nil {
		return nil, err
	}
	f, err := a.Connect(c.Context())
	if err != nil {
		return nil, err
	}
	ts, err := find(c.Context(), f, selector)
	if err != nil {
		return nil, err
	}
	if len(ts) == 0 {
		return nil, api.Problemf(api.CodeNotFound, "no %s matches %s", strings.ToLower(what[strings.LastIndex(what, " ")+1:]), selector)
	}
	a.ListSelection(ts)
	return ts, nil
}

// defaultPaceTimeout is how long a paced command waits for each target without --wait or --timeout.
const defaultPaceTimeout = 10 * time.Minute

// A selection is the state of a command that was given --selector or several machines.
type selection struct {
	size      int
	named     bool // the user listed the targets
	asks      bool // the user must type their number
	confirmed bool
	Paced     bool // the command waits for each target although --wait was not given
	// While Collecting is set, Confirm adds each target's change to changes and makes none.
	Collecting bool
	changes    []Change
}

// ListSelection prints the targets. The user confirms them later, after their impact.
func (a *App) ListSelection(ts []Target) {
	fmt.Fprintf(a.Stderr, "selected %s:\n", api.Count(len(ts), "target"))
	for _, t := range ts {
		fmt.Fprintf(a.Stderr, "  %s (%s)\n", display.Clean(t.Name), display.Clean(t.ID))
	}
	a.Flags.Selection = &selection{size: len(ts), asks: true}
}

// confirmSelection asks the operator once to type the number of targets, unless --yes was given.
func (a *App) confirmSelection(ctx context.Context) error {
	s := a.Flags.Selection
	if s == nil || s.confirmed {
		return nil
	}
	if !a.Flags.Yes && !a.Flags.DryRun && s.asks {
		if err := a.ConfirmCount(ctx, "", "targets", s.size); err != nil {
			return err
		}
	}
	s.confirmed = true
	return nil
}

// ConfirmCount prints an optional warning, and returns an error unless the user types n, the number of what.
func (a *App) ConfirmCount(ctx context.Context, warning, what string, n int) error {
	typed, err := a.Prompt(ctx, warning, fmt.Sprintf("Type the number of %s (%d) to continue, or anything else to cancel: ", what, n))
	if err != nil {
		return fmt.Errorf("nothing was changed: not confirmed (%w)", err)
	}
	if typed != strconv.Itoa(n) {
		return fmt.Errorf("nothing was changed: %q is not %d", display.Clean(typed), n)
	}
	return nil
}

func isPacedByDefault(c *cobra.Command) bool {
	f := c.Flags()
	return trait.Has(c, trait.Paced) && f.Changed("selector") && !f.Changed("wait") && !f.Changed("dry-run")
}

// forEachSelected asks for confirmation and then calls do for every match. A failure stops the
// remaining calls only if the command waits for each.
func (a *App) forEachSelected(c *cobra.Command, what string, ts []Target, do func(Target) error) (err error) {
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
	r.failed = append(r.failed, []any{t.Name, err.Error()})
	return c.Context().Err() != nil || r.Flags.Wait
}

func (r *targetRun) result() error {
	if len(r.failed) == 0 {
		return nil
	}
	r.PrintTable(r.Stderr, []string{r.what, "ERROR"}, r.failed)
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
	if whole.InTurn && r.Flags.Wait && len(accepted) > 1 {
		whole.Impact.Unchecked = append(whole.Impact.Unchecked, "with --wait, a replica may first move to a node whose turn is still to come, unless that node is cordoned")
	}
	if r.Flags.DryRun {
		if err := r.PrintDryRun(c, whole); !errors.Is(err, errDryRun) {
			return nil, err
		}
		return nil, nil
	}
	for _, failure := range r.failed {
		r.Warn(r.Stderr, "%s is left out: %s", failure[0], failure[1])
	}
	return accepted, r.showImpactAndAsk(c, whole, func(preview *changePreview) error {
		s.asks = s.asks && !(s.named && whole.Harmless) || whole.overridesBudget(preview)
		if whole.Warning != "" && !r.Flags.Yes {
			r.Warn(r.Stderr, "%s", whole.Warning)
		}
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
	whole.Harmless = !slices.ContainsFunc(all, func(c Change) bool { return !c.Harmless })
	for _, c := range all {
		if actions = append(actions, c.Action); c.Warning != "" && !slices.Contains(warnings, c.Warning) {
			warnings = append(warnings, c.Warning)
		}
		gated.Include(c.Gated)
		whole.Impact.Nodes = append(whole.Impact.Nodes, c.Impact.Nodes...)
		whole.Impact.Unchecked = slices.Compact(append(whole.Impact.Unchecked, c.Impact.Unchecked...))
		whole.requests = append(whole.requests, c.requests...)
		whole.Forced, whole.InTurn, whole.HasImpact = c.Forced, c.InTurn, c.HasImpact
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

type traitsKey struct{}

// WithTraits returns the context of a command that has the traits t.
func WithTraits(ctx context.Context, t trait.Traits) context.Context {
	return context.WithValue(ctx, traitsKey{}, t)
}

// IsDestructive reports whether ctx is that of a command with trait.Destructive.
func IsDestructive(ctx context.Context) bool { return HasTraits(ctx, trait.Destructive) }

// HasTraits reports whether ctx is that of a command with every trait in want.
func HasTraits(ctx context.Context, want trait.Traits) bool {
	t, _ := ctx.Value(traitsKey{}).(trait.Traits)
	return t.Has(want)
}
