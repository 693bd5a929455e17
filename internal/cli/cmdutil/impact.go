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
	Impact  api.ImpactPreview
	changes []api.ObjectChange
	plan    *api.PlanPreview // nil if the planner was not asked, or did not answer
	failed  bool             // the control plane did not return the impact
}

// recordRequests sets change.requests to the API requests that the change would send, without
// sending them. It does nothing if they are already recorded. A failure is noted in change.Impact.
func (a *App) recordRequests(ctx context.Context, change *Change) {
	if change.requests != nil || change.Request == nil {
		return
	}
	senders := []func(context.Context) error{change.Request}
	// For each module in --abandon-data, the command sends one more request, which gives up the data.
	if change.Releases != (api.ReleaseDataRequest{}) {
		for _, module := range a.Flags.AbandonData {
			senders = append(senders, func(ctx context.Context) error {
				return ErrorOf(a.Client.ReleaseData(ctx, module, change.Releases))
			})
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

// PreviewChange returns the impact that the control plane finds in a dry run of the change's requests.
// If the dry run fails, the failure is listed in the result's Impact.Unchecked. The command can still
// proceed, because the control plane checks the real request itself.
func (a *App) PreviewChange(ctx context.Context, change Change) *changePreview {
	p := new(changePreview)
	if a.Flags.DryRun || !change.DisturbsNothing {
		a.recordRequests(ctx, &change)
	}
	if len(change.requests) > 0 {
		if !a.Flags.DryRun {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, previewTimeout)
			defer cancel()
		}
		result, err := a.Client.DryRun(ctx, api.DryRunRequest{Requests: change.requests})
		p.Impact, p.changes, p.plan = OrZero(result.Impact), result.Changes, result.Plan
		if err != nil {
			p.Impact.Unchecked = []string{previewFailure(err)}
			p.failed = true
		}
	}
	// Add what the command knew before the dry run, starting with the impacts that the user must confirm.
	p.Impact.IncludeNew(change.Gated)
	p.Impact.Nodes = append(p.Impact.Nodes, change.Impact.Nodes...)
	p.Impact.Unchecked = append(p.Impact.Unchecked, change.Impact.Unchecked...)
	return p
}

// previewFailure returns the entry of ImpactPreview.Unchecked for a preview that failed with err.
func previewFailure(err error) string { return "the effect on placements: " + err.Error() }

// overridesBudget reports whether the change is forced and, according to its preview p, may interrupt
// more placements than the disruption budget allows. p is nil if no preview was made, for example
// because the user has already confirmed the change for all targets together.
func (change Change) overridesBudget(p *changePreview) bool {
	if p == nil || !change.Forced {
		return false
	}
	return p.failed || slices.ContainsFunc(p.Impact.Modules, func(i api.Impact) bool {
		e := i.Effect
		if e == nil {
			return false
		}
		// Kept placements go on running on a drained node, but no longer count as available.
		fallsBelowMinimum := len(e.Kept) > 0 && e.Available < e.Minimum
		return e.Interrupted > 0 || fallsBelowMinimum
	})
}

// IsRoutine reports whether the previewed change is known to disturb no running workload. Such a
// change may add placements.
func IsRoutine(p api.ImpactPreview) bool {
	return len(p.Nodes)+len(p.Unchecked) == 0 && !slices.ContainsFunc(p.Modules, func(i api.Impact) bool {
		e := i.Effect
		return i.IsHarmful() || i.Ended+len(e.Stops)+len(e.Restarts)+len(e.Changes)+len(e.Moves)+len(e.Waits) > 0
	})
}

// showImpactAndAsk prints the impact of a disruptive command's change to standard error, and calls
// the function ask with the preview. The preview is nil if the command is not disruptive, or if the
// user has already confirmed the change for all targets together. If the output is JSON or YAML and
// no person is prompted, the impact is printed in that format after ask has succeeded. If ask fails
// in that case, the returned error carries the impact.
func (a *App) showImpactAndAsk(c *cobra.Command, change Change, ask func(*changePreview) error) error {
	s := a.Flags.Selection
	if !trait.Has(c, trait.Disruptive) || s != nil && s.confirmed {
		return ask(nil)
	}
	p := a.PreviewChange(c.Context(), change)
	asksAnyway := s != nil || trait.Has(c, trait.Prompting) && !change.Harmless
	if IsRoutine(p.Impact) && !asksAnyway {
		return ask(p) // There is nothing worth printing.
	}
	isPersonAsked := a.Interactive && !a.Flags.Yes
	if !a.Structured() || isPersonAsked {
		a.PrintImpact(a.Stderr, p.Impact)
		return ask(p)
	}
	if err := ask(p); err != nil {
		return &unconfirmedError{err, p.Impact.Modules}
	}
	return a.WriteStructured(a.Stderr, map[string]api.ImpactPreview{"impact": p.Impact})
}

// ConfirmKnownImpacts shows the impact of a change, and asks the user to accept the impacts in
// change.Gated, which the control plane requires to be confirmed. Unlike Confirm, it lets the command
// continue with --dry-run, so it suits a command that implements its own dry run.
// It returns the modules whose impact is accepted, which in a dry run is all of them.
func (a *App) ConfirmKnownImpacts(c *cobra.Command, change Change) (modules []string, err error) {
	err = a.showImpactAndAsk(c, change, func(*changePreview) (err error) {
		modules, err = a.confirmImpacts(c.Context(), change.Gated)
		return err
	})
	return modules, err
}

// confirmImpacts asks the user to accept all impacts, and then returns the names of their modules.
// To abandon a module's data, the user must type the module's name or give it with --abandon-data.
func (a *App) confirmImpacts(ctx context.Context, impacts []api.Impact) (modules []string, err error) {
	var withData []string
	flags := "--yes"
	for _, i := range impacts {
		modules = append(modules, i.Module)
		if i.AbandonsData {
			withData = append(withData, i.Module)
			flags += " --abandon-data " + i.Module
		}
	}
	switch {
	case a.Flags.DryRun:
		// A dry run never prompts.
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
	if len(words.Rows)+len(words.Notes) > 0 { // Warnings alone need no heading.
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

// WarnIfPlanningStopped warns the user if planning is paused, because the change that the command has
// just stored then has no effect yet. It ignores a failure to check, since the change itself succeeded.
func (a *App) WarnIfPlanningStopped(ctx context.Context, f api.BlueprintService) {
	if t, err := f.Target(ctx); err == nil && !t.Planning {
		a.Warn(a.Stderr, "planning was paused by %s (%s); no placement changes until you run muster admin blueprint enable", t.SetBy, t.Reason)
	}
}
