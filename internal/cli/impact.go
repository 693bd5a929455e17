package cli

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
)

// withImpactConfirmed sends a change. If the control plane refuses it because of its
// impact, withImpactConfirmed asks the user and sends it again.
func withImpactConfirmed[T any](ctx context.Context, a *app, send func(confirm []string) (T, error)) (T, error) {
	result, err := send(nil)
	impacts := api.ImpactsOf(err)
	if len(impacts) == 0 {
		return result, err
	}
	confirm, err := a.confirmImpacts(ctx, impacts)
	if err != nil {
		return result, err
	}
	return send(confirm)
}

// confirmWithImpacts is like confirmChange, for a change that the control plane may refuse
// because of its impact. If the change has impacts, it asks about them instead, and
// returns the modules whose impact the user accepted. change.request must confirm none.
func (a *app) confirmWithImpacts(c *cobra.Command, change pendingChange) ([]string, error) {
	err := validateRequest(c.Context(), change.request)
	impacts := api.ImpactsOf(err)
	switch {
	case err != nil && len(impacts) == 0:
		return nil, err
	case len(impacts) > 0 && !a.shared.dryRun:
		return a.confirmImpacts(c.Context(), impacts)
	}
	var sentences []string
	for _, i := range impacts {
		sentences = append(sentences, i.String())
	}
	change.request, change.warning = nil, strings.Join(sentences, "; ")
	return nil, a.confirmChange(c, change)
}

// confirmImpacts prints impacts and returns their modules once the user has accepted
// them all. Abandoning data needs the module's name, typed or in --abandon-data.
func (a *app) confirmImpacts(ctx context.Context, impacts []api.Impact) (modules []string, err error) {
	if !a.structuredOutput() || !a.shared.yes && a.interactive {
		a.printImpacts(a.stderr, impacts)
	}
	var withData []string
	flags := "--yes"
	for _, i := range impacts {
		if modules = append(modules, i.Module); i.AbandonsData {
			withData, flags = append(withData, i.Module), flags+" --abandon-data "+i.Module
		}
	}
	switch {
	case a.shared.dryRun:
	case a.shared.yes:
		for _, name := range withData {
			if !slices.Contains(a.shared.abandonData, name) {
				err = fmt.Errorf("--yes is not enough to abandon the data of module %s", name)
			}
		}
	case len(withData) > 0:
		err = a.promptForModuleNames(ctx, withData)
	default:
		err = a.promptToContinue(ctx)
	}
	if err != nil {
		return nil, &hintError{&unconfirmedError{err, impacts}, "to proceed without a prompt, use " + flags}
	}
	return modules, nil
}

// An unconfirmedError reports that the user did not accept the impacts of a change.
type unconfirmedError struct {
	cause   error
	impacts []api.Impact
}

func (e *unconfirmedError) Error() string { return "nothing was changed: " + e.cause.Error() }
func (e *unconfirmedError) Unwrap() error { return e.cause }

func (a *app) promptForModuleNames(ctx context.Context, names []string) error {
	for _, name := range names {
		answer, err := a.promptForAnswer(ctx, "", fmt.Sprintf("Type the name of module %s to abandon its data, or anything else to cancel: ", sanitize(name)))
		if err != nil {
			return fmt.Errorf("not confirmed (%w)", err)
		}
		if answer != name {
			return fmt.Errorf("%q is not the name of module %s", answer, name)
		}
	}
	return nil
}

func (a *app) promptToContinue(ctx context.Context) error {
	answer, err := a.promptForAnswer(ctx, "", "Continue? [y/N] ")
	if err != nil {
		return fmt.Errorf("not confirmed (%w)", err)
	}
	if !isYes(answer) {
		return errors.New("not confirmed")
	}
	return nil
}

func (a *app) printImpacts(w io.Writer, impacts []api.Impact) {
	for _, i := range impacts {
		a.warn(w, "%s", sanitize(i.String()))
	}
}

// warnOfImpacts prints the impacts of a change that is never refused because of them, so a preview
// that fails or is slow does not stop it either.
func (a *app) warnOfImpacts(ctx context.Context, f api.PlanService, w api.WhatIf) {
	ctx, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	plan, err := f.Plan(ctx, w)
	if err != nil {
		a.warn(a.stderr, "cannot preview the impact: %s", sanitize(err.Error()))
	}
	a.printImpacts(a.stderr, plan.Impacts)
}

func (a *app) printNotes(notes []string) {
	for _, note := range notes {
		fmt.Fprintf(a.stderr, "note: %s\n", sanitize(note))
	}
}

// warnIfPlanningStopped tells the user that a stored change has no effect yet. The
// change has been made, so a failure to check is not the command's failure.
func (a *app) warnIfPlanningStopped(ctx context.Context, f api.BlueprintService) {
	if t, err := f.Target(ctx); err == nil && !t.Planning {
		a.warn(a.stderr, "planning was paused by %s (%s); no placement changes until you run muster blueprint enable", sanitize(t.SetBy), sanitize(t.Reason))
	}
}
