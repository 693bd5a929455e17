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
	"muster.internal/api/module"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/explain"
)

// previewTimeout keeps a slow preview from holding up an urgent change.
const previewTimeout = 15 * time.Second

// A changePreview is the impact of a pendingChange.
type changePreview struct {
	impact api.ImpactPreview
	plan   *api.PlanPreview // nil if the planner was not asked, or did not answer
}

// previewChange returns the impact of a change. If the planner cannot be asked, it says so in the
// result: the control plane has its own checks.
func (a *app) previewChange(ctx context.Context, change pendingChange) *changePreview {
	p := new(changePreview)
	if change.whatIf != nil {
		if !a.shared.dryRun {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, previewTimeout)
			defer cancel()
		}
		change.whatIf.AbandonData = a.shared.abandonData
		if plan, err := a.client.Plan(ctx, *change.whatIf); err != nil {
			p.impact.Unchecked = previewFailure(err)
		} else {
			p.impact, p.plan, plan.Impact = plan.Impact, &plan, api.ImpactPreview{}
		}
	}
	p.impact.Include(slices.DeleteFunc(slices.Clone(change.gated), func(g api.Impact) bool { // it may be of one target only
		return slices.ContainsFunc(p.impact.Modules, func(i api.Impact) bool {
			return i.Module == g.Module && i.IsHarmful() && (i.AbandonsData || !g.AbandonsData)
		})
	}))
	p.impact.Nodes = append(p.impact.Nodes, change.impact.Nodes...)
	p.impact.Unchecked = append(p.impact.Unchecked, change.impact.Unchecked...)
	return p
}

// previewMachines makes w the change's preview, for the nodes of those machines that have one.
func (change *pendingChange) previewMachines(ctx context.Context, f fleet, w api.WhatIf, uuids ...string) {
	filter := api.NodeFilter{Live: true}
	if len(uuids) == 1 {
		filter.Name = uuids[0]
	}
	nodes, err := api.All(ctx, f.Nodes, filter)
	if err != nil {
		change.impact.Unchecked = previewFailure(err)
	}
	for _, n := range nodes {
		if n.Policy != api.PolicyExpunged && slices.Contains(uuids, n.ServerUUID) {
			w.Nodes, change.whatIf = append(w.Nodes, n.ID), &w
		}
	}
}

func previewFailure(err error) []string { return []string{"the effect on placements: " + err.Error()} }

// previewVersion makes the change's preview that of desiring a stored version of a module.
func (change *pendingChange) previewVersion(ctx context.Context, f fleet, name string, version int64) {
	for v, err := range api.Each(ctx, f.ModuleVersions, api.ModuleVersionFilter{Module: name}) {
		if err != nil {
			change.impact.Unchecked = previewFailure(err)
		} else if v.Version == version {
			change.whatIf = &api.WhatIf{AddModules: []module.Module{*v.Document}}
			return
		}
	}
}

// overridesBudget reports whether a forced change may interrupt placements. p is nil if the
// change was confirmed with its selection.
func (change pendingChange) overridesBudget(p *changePreview) bool {
	return p != nil && change.whatIf != nil && change.whatIf.Force &&
		(p.plan == nil || slices.ContainsFunc(p.impact.Modules, func(i api.Impact) bool {
			e := i.Effect
			return e != nil && (e.Interrupted > 0 || len(e.Kept) > 0 && e.Available < e.Minimum)
		}))
}

// isRoutine reports whether a change at most adds placements.
func isRoutine(p api.ImpactPreview) bool {
	return len(p.Nodes)+len(p.Unchecked) == 0 && !slices.ContainsFunc(p.Modules, func(i api.Impact) bool {
		e := i.Effect
		return i.IsHarmful() || i.Ended+len(e.Stops)+len(e.Restarts)+len(e.Moves)+len(e.Waits) > 0
	})
}

// showImpactAndAsk prints the impact of a disruptive command's change to standard error, and calls
// ask. A script that wants JSON or YAML gets the impact in that format, or else in the error.
func (a *app) showImpactAndAsk(c *cobra.Command, change pendingChange, ask func(*changePreview) error) error {
	s := a.shared.selection
	if !trait.Has(c, trait.Disruptive) || s != nil && s.confirmed {
		return ask(nil)
	}
	p := a.previewChange(c.Context(), change)
	if isRoutine(p.impact) && !trait.Has(c, trait.Prompting) && s == nil {
		return ask(p)
	}
	if !a.structuredOutput() || a.interactive && !a.shared.yes {
		a.printImpact(a.stderr, p.impact)
		return ask(p)
	}
	if err := ask(p); err != nil {
		return &unconfirmedError{err, p.impact.Modules}
	}
	return a.writeStructured(a.stderr, map[string]api.ImpactPreview{"impact": p.impact})
}

// confirmKnownImpacts shows the impact of a change that has its own kind of dry run, and asks about
// change.gated. It returns the modules whose impact is accepted, which in a dry run is all of them.
func (a *app) confirmKnownImpacts(c *cobra.Command, change pendingChange) (modules []string, err error) {
	err = a.showImpactAndAsk(c, change, func(*changePreview) (err error) {
		modules, err = a.confirmImpacts(c.Context(), change.gated)
		return err
	})
	return modules, err
}

// confirmImpacts returns the modules of impacts once the user has accepted them all. Abandoning data
// needs the module's name, typed or in --abandon-data.
func (a *app) confirmImpacts(ctx context.Context, impacts []api.Impact) (modules []string, err error) {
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
		return nil, withHint(fmt.Errorf("nothing was changed: %w", err), "to proceed without a prompt, use "+flags)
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

func (a *app) printImpact(w io.Writer, p api.ImpactPreview) {
	words := explain.DescribeImpact(p)
	fmt.Fprintln(w, "impact:")
	if len(words.Rows) > 0 {
		for i := range words.Header {
			words.Header[i] = strings.ToUpper(words.Header[i])
			for _, row := range words.Rows {
				row[i] = orDash(row[i])
			}
		}
		var table strings.Builder
		printTable(&table, words.Header, words.Rows)
		for line := range strings.Lines(table.String()) {
			fmt.Fprint(w, "  ", line)
		}
	}
	for _, note := range words.Notes {
		fmt.Fprintf(w, "  %s\n", sanitize(note))
	}
	for _, warning := range words.Warnings {
		a.warn(w, "%s", sanitize(warning))
	}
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
