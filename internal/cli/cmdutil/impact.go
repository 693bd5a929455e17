package cmdutil

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// previewTimeout keeps a slow preview from holding up an urgent change.
const previewTimeout = 15 * time.Second

// A changePreview is the impact of a Change.
type changePreview struct {
	Impact api.ImpactPreview
	plan   *api.PlanPreview // nil if the planner was not asked, or did not answer
	failed bool             // the control plane did not return the impact
}

// record fills in the requests that a change would send, unless they are known.
func (a *App) record(ctx context.Context, change *Change) {
	if change.requests != nil || change.Request == nil {
		return
	}
	senders := []func(context.Context) error{change.Request}
	if change.Releases != (api.ReleaseDataRequest{}) {
		for _, module := range a.Flags.AbandonData {
			senders = append(senders, func(ctx context.Context) error { return ErrorOf(a.Client.ReleaseData(ctx, module, change.Releases)) })
		}
	}
	for _, send := range senders {
		requests, err := api.Record(ctx, send)
		if err != nil {
			change.Impact.Unchecked = append(change.Impact.Unchecked, previewFailure(err))
		}
		change.requests = append(change.requests, requests...)
	}
}

// PreviewChange returns the impact that the control plane finds in a dry run of the change's requests. If it
// cannot be asked, the result says so: the control plane has its own checks.
func (a *App) PreviewChange(ctx context.Context, change Change) *changePreview {
	p := new(changePreview)
	if a.Flags.DryRun || !change.DisturbsNothing {
		a.record(ctx, &change)
	}
	if len(change.requests) > 0 {
		if !a.Flags.DryRun {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, previewTimeout)
			defer cancel()
		}
		result, err := a.Client.DryRun(ctx, api.DryRunRequest{Requests: change.requests})
		p.Impact, p.plan = OrZero(result.Impact), result.Plan
		if err != nil {
			p.Impact.Unchecked, p.failed = []string{previewFailure(err)}, true
		}
	}
	p.Impact.IncludeNew(change.Gated)
	p.Impact.Nodes = append(p.Impact.Nodes, change.Impact.Nodes...)
	p.Impact.Unchecked = append(p.Impact.Unchecked, change.Impact.Unchecked...)
	return p
}

func previewFailure(err error) string { return "the effect on placements: " + err.Error() }

// overridesBudget reports whether a forced change may interrupt placements. p is nil if the
// change was confirmed with its selection.
func (change Change) overridesBudget(p *changePreview) bool {
	return p != nil && change.Forced &&
		(p.failed || slices.ContainsFunc(p.Impact.Modules, func(i api.Impact) bool {
			e := i.Effect
			return e != nil && (e.Interrupted > 0 || len(e.Kept) > 0 && e.Available < e.Minimum)
		}))
}

// IsRoutine reports whether a change at most adds placements.
func IsRoutine(p api.ImpactPreview) bool {
	return len(p.Nodes)+len(p.Unchecked) == 0 && !slices.ContainsFunc(p.Modules, func(i api.Impact) bool {
		e := i.Effect
		return i.IsHarmful() || i.Ended+len(e.Stops)+len(e.Restarts)+len(e.Moves)+len(e.Waits) > 0
	})
}

// showImpactAndAsk prints the impact of a disruptive command's change to standard error, and calls
// ask. A script that wants JSON or YAML gets the impact in that format, or else in the error.
func (a *App) showImpactAndAsk(c *cobra.Command, change Change, ask func(*changePreview) error) error {
	s := a.Flags.Selection
	if !trait.Has(c, trait.Disruptive) || s != nil && s.confirmed {
		return ask(nil)
	}
	p := a.PreviewChange(c.Context(), change)
	if IsRoutine(p.Impact) && (!trait.Has(c, trait.Prompting) || change.Harmless) && s == nil {
		return ask(p)
	}
	if !a.Structured() || a.Interactive && !a.Flags.Yes {
		a.PrintImpact(a.Stderr, p.Impact)
		return ask(p)
	}
	if err := ask(p); err != nil {
		return &unconfirmedError{err, p.Impact.Modules}
	}
	return a.WriteStructured(a.Stderr, map[string]api.ImpactPreview{"impact": p.Impact})
}

// ConfirmKnownImpacts shows the impact of a change that has its own kind of dry run, and asks about
// change.Gated. It returns the modules whose impact is accepted, which in a dry run is all of them.
func (a *App) ConfirmKnownImpacts(c *cobra.Command, change Change) (modules []string, err error) {
	err = a.showImpactAndAsk(c, change, func(*changePreview) (err error) {
		modules, err = a.confirmImpacts(c.Context(), change.Gated)
		return err
	})
	return modules, err
}

// confirmImpacts returns the modules of impacts once the user has accepted them all. Abandoning data
// needs the module's name, typed or in --abandon-data.
func (a *App) confirmImpacts(ctx context.Context, impacts []api.Impact) (modules []string, err error) {
	var withData []string
	flags := "--yes"
	for _, i := range impacts {
		if modules = append(modules, i.Module); i.AbandonsData {
			withData, flags = append(withData, i.Module), flags+" --abandon-data "+i.Module
		}
	}
	switch {
	case a.Flags.DryRun:
	case a.Flags.Yes:
		for _, name := range withData {
			if !slices.Contains(a.Flags.AbandonData, name) {
				err = fmt.Errorf("--yes is not enough to abandon the data of %s %s", api.ImpactKind(name), name)
			}
		}
	case len(withData) > 0:
		err = a.promptForModuleNames(ctx, withData)
	default:
		err = a.promptToContinue(ctx)
	}
	if err != nil {
		return nil, WithHint(fmt.Errorf("nothing was changed: %w", err), "to proceed without a prompt, use "+flags)
	}
	return modules, nil
}

// An unconfirmedError reports that the user did not accept the impacts of a change.
type unconfirmedError struct {
	cause   error
	impacts []api.Impact
}

func (e *unconfirmedError) Error() string { return e.cause.Error() }
func (e *unconfirmedError) Unwrap() error { return e.cause }

func (a *App) promptForModuleNames(ctx context.Context, names []string) error {
	for _, name := range names {
		kind := api.ImpactKind(name)
		answer, err := a.Prompt(ctx, "", fmt.Sprintf("Type the name of %s %s to abandon its data, or anything else to cancel: ", kind, display.Clean(name)))
		if err != nil {
			return fmt.Errorf("not confirmed (%w)", err)
		}
		if answer != name {
			return fmt.Errorf("%q is not the name of %s %s", answer, kind, name)
		}
	}
	return nil
}

func (a *App) promptToContinue(ctx context.Context) error {
	answer, err := a.Prompt(ctx, "", "Continue? [y/N] ")
	if err != nil {
		return fmt.Errorf("not confirmed (%w)", err)
	}
	if !isYes(answer) {
		return errors.New("not confirmed")
	}
	return nil
}

// PrintImpact prints the table, notes and warnings of an impact preview.
func (a *App) PrintImpact(w io.Writer, p api.ImpactPreview) {
	words := explain.DescribeImpact(p)
	if len(words.Rows)+len(words.Notes) > 0 { // warnings stand on their own
		fmt.Fprintln(w, "impact:")
	}
	if len(words.Rows) > 0 {
		for i := range words.Header {
			words.Header[i] = strings.ToUpper(words.Header[i])
		}
		var table strings.Builder
		a.PrintTable(&table, words.Header, Rows(words.Rows, func(texts []string) (row []any) {
			for _, text := range texts {
				row = append(row, text)
			}
			return row
		}))
		for line := range strings.Lines(table.String()) {
			fmt.Fprint(w, "  ", line)
		}
	}
	for _, note := range words.Notes {
		fmt.Fprintf(w, "  %s\n", display.Clean(note))
	}
	for _, warning := range words.Warnings {
		a.Warn(w, "%s", warning)
	}
}

// PrintNotes prints notes to standard error.
func (a *App) PrintNotes(notes []string) {
	for _, note := range notes {
		fmt.Fprintf(a.Stderr, "note: %s\n", display.Clean(note))
	}
}

// WarnIfPlanningStopped tells the user that a stored change has no effect yet. The
// change has been made, so a failure to check is not the command's failure.
func (a *App) WarnIfPlanningStopped(ctx context.Context, f api.BlueprintService) {
	if t, err := f.Target(ctx); err == nil && !t.Planning {
		a.Warn(a.Stderr, "planning was paused by %s (%s); no placement changes until you run muster admin blueprint enable", t.SetBy, t.Reason)
	}
}
