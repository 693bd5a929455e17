package cmdutil

import (
	"cmp"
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
	ByName     func(ctx context.Context, f Fleet, name string) (Target, error) // nil if the command takes one name only
	BySelector targetLister                                                    // nil if the command has no --selector
}

// Named returns the distinct targets that have these names. It fails if any name is not found, so
// that the command changes nothing after a typo.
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

// SelectorVar defines the flag --selector. The argument purpose, such as "filter", begins the flag's
// help text.
func SelectorVar(c *cobra.Command, to *string, purpose string) {
	c.Flags().StringVarP(to, "selector", "l", "", purpose+" by labels or properties, such as rack=r1,host!=web3 (see muster help selectors)")
}

// WithTargets wraps a command that acts on one object, so that it runs once for each of several
// targets. The targets are the matches of --selector or, if the usage line has "..." after the
// placeholder, the objects that the user names there. If the command makes the user type a serial number
// as confirmation, the user must type that of each target.
//
// placeholder stands for the object in the usage line, as MACHINE does. If it has two words, such as
// "MACHINE DISK", a target's ID holds both arguments, separated by a space. singleTargetFlags lists
// the flags whose value cannot be shared by several objects.
func (a *App) WithTargets(c *cobra.Command, placeholder string, find Finder, singleTargetFlags ...string) *cobra.Command {
	runOne, checkArgs := c.RunE, c.Args
	if checkArgs == nil {
		checkArgs = usageArgs
	}
	var selector string
	if find.BySelector != nil {
		SelectorVar(c, &selector, "instead of "+placeholder+": select")
	}
	// countNames returns how many arguments name targets, or 0 if the command takes only one name.
	countNames := func(args []string) int {
		if _, following, takesSeveral := strings.Cut(c.Use, " "+placeholder+"..."); takesSeveral {
			// Each word that follows the placeholder in the usage line takes one of the last arguments.
			return len(args) - len(strings.Fields(following))
		}
		return 0
	}

	c.Args = func(c *cobra.Command, args []string) error {
		several := countNames(args) > 1
		for _, name := range append(singleTargetFlags, "serial") {
			if (selector != "" || several) && c.Flags().Changed(name) {
				return Usagef("--%s applies to a single target and cannot be used with --selector or several names", name)
			}
		}
		switch {
		case several && a.Flags.Yes && trait.Has(c, trait.SerialRequired):
			return Usagef("--yes cannot be used with several machines here: each must be confirmed by its serial number")
		case selector == "":
			return checkArgs(c, args)
		case countNames(args) > 0:
			return Usagef("specify either machines or --selector")
		}
		// With --selector, the user gives no arguments that name a target. Put the placeholder's words in
		// their place, so that the command's own check counts the right number of arguments.
		return checkArgs(c, append(strings.Fields(placeholder), args...))
	}

	c.RunE = func(c *cobra.Command, args []string) (err error) {
		var ts []Target
		switch n := countNames(args); {
		case selector != "":
			ts, err = a.SelectTargets(c, placeholder, selector, find.BySelector)
		case n > 1:
			ts, err = a.nameTargets(c, args[:n], find)
			args = args[n:]
		default:
			return runOne(c, args)
		}
		if err != nil {
			return err
		}
		if isReport(c) {
			a.Flags.Selection.asks = false
		}
		ctx := c.Context()
		return a.forEachSelected(c, placeholder, ts, func(t Target) error {
			c.SetContext(context.WithValue(ctx, targetKey{}, t.ID))
			targetArgs := strings.SplitN(t.ID, " ", len(strings.Fields(placeholder)))
			return runOne(c, append(targetArgs, args...))
		})
	}
	return c
}

// isReport reports whether c only displays data. With --now, a report first makes the nodes act.
func isReport(c *cobra.Command) bool {
	now, _ := c.Flags().GetBool("now") // false if there is no such flag
	return trait.Has(c, trait.ReadOnly) && !now
}

// targetKey is the context key for the ID of the target that a command is currently running for.
type targetKey struct{}

// IsTargetID reports whether arg is the ID of a target that WithTargets has found. The caller must not
// resolve such an ID as a name, because as a name it could match a machine that the user has not
// confirmed.
func IsTargetID(ctx context.Context, arg string) bool { return ctx.Value(targetKey{}) == arg }

// nameTargets returns the targets of a command that was given several names. If the command asks for
// confirmation, it also prints the targets.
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
// placeholder stands for a target in the usage line, as MACHINE does. It is an error if nothing matches.
func (a *App) SelectTargets(c *cobra.Command, placeholder, selector string, find targetLister) ([]Target, error) {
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
		lastWord := placeholder[strings.LastIndex(placeholder, " ")+1:]
		return nil, api.Problemf(api.CodeNotFound, "no %s matches %s", strings.ToLower(lastWord), selector)
	}
	a.ListSelection(ts)
	return ts, nil
}

// defaultPaceTimeout is how long a command with trait.Paced waits for each target, if neither --wait
// nor --timeout is given.
const defaultPaceTimeout = 10 * time.Minute

// A selection is the state of a command that was given --selector or several machines.
type selection struct {
	size      int
	named     bool // the user gave the targets' names, rather than a selector
	asks      bool // the user must type the number of targets to confirm them
	confirmed bool // ConfirmSelection has succeeded, and does not ask again
	Paced     bool // the command waits for each target although --wait was not given
	// Collecting is set while the command is run for each target only to learn what it would change.
	// App.Confirm then appends the change to the field changes, and stops the command.
	Collecting bool
	changes    []Change
}

// ListSelection prints the targets, and records that the user must confirm them. The prompt comes
// later, after the impact of the change has been printed.
func (a *App) ListSelection(ts []Target) {
	fmt.Fprintf(a.Stderr, "selected %s:\n", api.Count(len(ts), "target"))
	for _, t := range ts {
		fmt.Fprintf(a.Stderr, "  %s (%s)\n", display.Clean(t.Name), display.Clean(t.ID))
	}
	a.Flags.Selection = &selection{size: len(ts), asks: true}
}

// ConfirmSelection asks the operator once to type the number of targets, unless --yes was given.
func (a *App) ConfirmSelection(ctx context.Context) error {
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

// ConfirmCount prints an optional warning, and returns an error unless the user types the number n.
// noun is the plural of what n counts, such as "targets".
func (a *App) ConfirmCount(ctx context.Context, warning, noun string, n int) error {
	typed, err := a.Prompt(ctx, warning, fmt.Sprintf("Type the number of %s (%d) to continue, or anything else to cancel: ", noun, n))
	if err != nil {
		return fmt.Errorf("nothing was changed: not confirmed (%w)", err)
	}
	if typed != strconv.Itoa(n) {
		return fmt.Errorf("nothing was changed: %q is not %d", display.Clean(typed), n)
	}
	return nil
}

// isPacedByDefault reports whether c waits for each match of --selector although --wait was not given.
func isPacedByDefault(c *cobra.Command) bool {
	f := c.Flags()
	if f.Changed("wait") || f.Changed("dry-run") {
		return false
	}
	return trait.Has(c, trait.Paced) && f.Changed("selector")
}

// forEachSelected asks for confirmation and then calls the function do for every target. A failure
// stops the remaining calls only if the command waits for each target.
func (a *App) forEachSelected(c *cobra.Command, placeholder string, ts []Target, do func(Target) error) (err error) {
	if isPacedByDefault(c) && (len(ts) > 1 || a.Flags.timeout != 0) {
		// The disruption budget does not limit this command, so finish each target before the next.
		a.Flags.Wait = true
		a.Flags.Selection.Paced = true
		a.Flags.timeout = cmp.Or(a.Flags.timeout, DurationFlag(defaultPaceTimeout/time.Second))
	}
	run := targetRun{App: a, placeholder: placeholder, total: len(ts)}
	if trait.Has(c, trait.Disruptive) {
		ts, err = run.confirmTogether(c, ts, do)
	} else {
		err = a.ConfirmSelection(c.Context())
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
	placeholder string // heads the column of names in the table of failures
	total       int
	failed      [][]any // one row for each failure: the target's name and the error
}

// mustStop records err if the command has failed for t, and reports whether the remaining targets
// must be skipped. That is the case after a failure with --wait, and after an interrupt.
func (r *targetRun) mustStop(c *cobra.Command, t Target, err error) bool {
	if err == nil || errors.Is(err, errDryRun) {
		return false
	}
	r.failed = append(r.failed, []any{t.Name, err.Error()})
	return c.Context().Err() != nil || r.Flags.Wait
}

// result prints a table of the failures, and returns an error if there were any.
func (r *targetRun) result() error {
	if len(r.failed) == 0 {
		return nil
	}
	r.PrintTable(r.Stderr, []string{r.placeholder, "ERROR"}, r.failed)
	return fmt.Errorf("%d of %d failed", len(r.failed), r.total)
}

// confirmTogether checks the change to every target, and asks the user to confirm all the changes at
// once. It returns the targets that passed the check, or no targets in a dry run.
func (r *targetRun) confirmTogether(c *cobra.Command, ts []Target, do func(Target) error) (accepted []Target, err error) {
	s := r.Flags.Selection

	// Run the command for each target without changing anything. While Collecting is set, the command
	// stops at its call of Confirm, which records the intended change and returns errDryRun.
	s.Collecting = true
	for _, t := range ts {
		switch err := do(t); {
		case r.mustStop(c, t, err):
			return nil, fmt.Errorf("nothing was changed: %s: %w", t.Name, err)
		case errors.Is(err, errDryRun):
			accepted = append(accepted, t)
		}
	}
	s.Collecting = false
	if len(accepted) == 0 {
		return nil, nil
	}

	whole := mergeChanges(s.changes)
	if whole.InTurn && r.Flags.Wait && len(accepted) > 1 {
		whole.Impact.Unchecked = append(whole.Impact.Unchecked,
			"with --wait, a replica may first move to a node whose turn is still to come, unless that node is cordoned")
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
		// The user must always type the number of targets if the change overrides the disruption budget.
		// That is not needed for a harmless change to targets that the user has named one by one.
		if whole.overridesBudget(preview) {
			s.asks = true
		} else if s.named && whole.Harmless {
			s.asks = false
		}
		if whole.Warning != "" && !r.Flags.Yes {
			r.Warn(r.Stderr, "%s", whole.Warning)
		}
		if err := r.ConfirmSelection(c.Context()); err != nil {
			return err
		}
		if !r.Flags.Yes {
			return nil // The impacts in whole.Gated are confirmed later, when the command runs for each target.
		}
		// Check --abandon-data for all targets now, so that a missing flag does not stop the run halfway.
		return ErrorOf(r.confirmImpacts(c.Context(), whole.Gated))
	})
}

// mergeChanges combines one command's changes to several targets into a single Change.
func mergeChanges(all []Change) (whole Change) {
	var actions, warnings []string
	var gated api.ImpactPreview
	whole.Harmless = !slices.ContainsFunc(all, func(c Change) bool { return !c.Harmless })
	for _, c := range all {
		actions = append(actions, c.Action)
		if c.Warning != "" && !slices.Contains(warnings, c.Warning) {
			warnings = append(warnings, c.Warning)
		}
		gated.Include(c.Gated)
		whole.Impact.Nodes = append(whole.Impact.Nodes, c.Impact.Nodes...)
		whole.Impact.Unchecked = slices.Compact(append(whole.Impact.Unchecked, c.Impact.Unchecked...))
		whole.requests = append(whole.requests, c.requests...)
		// These depend on the command and its flags, so they are the same for every target.
		whole.Forced, whole.InTurn, whole.HasImpact = c.Forced, c.InTurn, c.HasImpact
	}
	whole.Action = strings.Join(actions, ", ")
	whole.Warning = strings.Join(warnings, "; ")
	whole.Gated = gated.Modules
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

// WithTraits returns a copy of ctx that carries t, the traits of the running command.
func WithTraits(ctx context.Context, t trait.Traits) context.Context {
	return context.WithValue(ctx, traitsKey{}, t)
}

// IsDestructive reports whether ctx belongs to a command with trait.Destructive.
func IsDestructive(ctx context.Context) bool { return HasTraits(ctx, trait.Destructive) }

// HasTraits reports whether ctx belongs to a command with every trait in want.
func HasTraits(ctx context.Context, want trait.Traits) bool {
	t, _ := ctx.Value(traitsKey{}).(trait.Traits)
	return t.Has(want)
}
