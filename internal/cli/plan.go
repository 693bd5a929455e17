package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

// A whatIfOption is a hypothetical change that "muster plan --what-if" can preview.
type whatIfOption struct {
	verb, placeholder, description string
	find                           func(a *app, ctx context.Context, f fleet, ref string) (api.WhatIf, error)
	complete                       completer // nil for a file
}

var whatIfOptions = []whatIfOption{
	{"expunge", "NODE", "expunge a node and lose its placements", nodeWhatIf(lifecycle.Expunge), nodesFor("expunge")},
	{"remove", "NODE", "drain and remove a node", nodeWhatIf(lifecycle.GracefulRemove), nodesFor("graceful-remove")},
	{"quiesce", "NODE", "drain a node for maintenance", nodeWhatIf(lifecycle.Quiesce), nodesFor("quiesce")},
	{"no-provision", "NODE", "stop placing new work on a node", nodeWhatIf(lifecycle.NoProvision), nodesFor("no-provision")},
	{"resume", "NODE", "return a node to service", nodeWhatIf(lifecycle.Resume), nodesFor("resume")},
	{"expunge-disk", "DISK", "expunge a disk and lose its data", diskWhatIf(lifecycle.Expunge), disksFor("expunge")},
	{"remove-disk", "DISK", "drain and remove a disk", diskWhatIf(lifecycle.GracefulRemove), disksFor("graceful-remove")},
	{"add-module", "FILE", "add a module version", func(a *app, _ context.Context, _ fleet, ref string) (api.WhatIf, error) {
		m, err := a.readModule(ref)
		return api.WhatIf{AddModules: []module.Module{m}}, err
	}, nil},
	{"remove-module", "NAME", "remove a module", func(_ *app, _ context.Context, _ fleet, ref string) (api.WhatIf, error) {
		return api.WhatIf{RemoveModules: []string{ref}}, nil
	}, completeDesiredModules},
}

// nodesFor completes the nodes whose policy allows a lifecycle verb.
func nodesFor(verb string) completer {
	return func(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
		return completeNodes(ctx, f, completionRequest{verb: verb})
	}
}

// disksFor completes the disks whose policy allows a lifecycle verb.
func disksFor(verb string) completer {
	return func(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
		return completeDisks(ctx, f, completionRequest{verb: verb})
	}
}

func nodeWhatIf(e api.Event) func(*app, context.Context, fleet, string) (api.WhatIf, error) {
	return func(_ *app, ctx context.Context, f fleet, ref string) (api.WhatIf, error) {
		n, err := findNode(ctx, f, ref)
		return api.WhatIf{Event: e, Nodes: []string{n.ID}}, err
	}
}

func diskWhatIf(e api.Event) func(*app, context.Context, fleet, string) (api.WhatIf, error) {
	return func(_ *app, ctx context.Context, f fleet, ref string) (api.WhatIf, error) {
		d, err := findDisk(ctx, f, ref)
		return api.WhatIf{Event: e, Disks: []string{d.ID}}, err
	}
}

func (a *app) planCmd() *cobra.Command {
	var verb string
	var optionHelp strings.Builder
	verbs := make([]string, len(whatIfOptions))
	for i, x := range whatIfOptions {
		verbs[i] = x.verb
		fmt.Fprintf(&optionHelp, "  %-21s %s\n", x.verb+" "+x.placeholder, x.description)
	}
	c := &cobra.Command{
		Use:   "plan [NODE | DISK | FILE | NAME]",
		Short: "Preview the planner's next changes",
		Long: `Preview the planner's next changes without applying them. The output lists changes
that are refused until an operator acts, changes that are waiting, and planned
changes, followed by a diff of the next blueprint.

Plans proceed in steps; for example, a replica is removed only after its replacement
is healthy. Later steps are shown too, assuming that the agents apply each one and
nothing else changes.

Use --what-if to preview a hypothetical change:

` + strings.TrimSuffix(optionHelp.String(), "\n"),
		Example: `  muster plan
  muster plan --what-if expunge 8CX2P53
  muster plan --what-if add-module web.yaml -o json`,
		Args: func(c *cobra.Command, args []string) error {
			i := slices.Index(verbs, verb)
			switch {
			case verb == "":
				return exactArgs()(c, args)
			}
			return exactArgs(whatIfOptions[i].placeholder)(c, args)
		},
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			var w api.WhatIf
			if i := slices.Index(verbs, verb); i >= 0 {
				var err error
				if w, err = whatIfOptions[i].find(a, c.Context(), f, args[0]); err != nil {
					return err
				}
			}
			d, err := f.Plan(c.Context(), w)
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) {
				a.printPlanPreview(w, d, strings.TrimSpace(verb+" "+strings.Join(args, " ")), a.nodeTitler(c.Context(), f))
			})
		}),
	}
	choiceVar(c, &verb, "what-if", "", "preview a hypothetical change", verbs...)
	c.ValidArgsFunction = func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
		i := slices.Index(verbs, verb)
		if i < 0 || len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return whatIfOptions[i].completion(a)(c, args, prefix)
	}
	return c
}

func (x whatIfOption) completion(a *app) cobra.CompletionFunc {
	if x.complete == nil {
		return files(documentExtensions...)
	}
	return a.fromFleet(x.complete)
}

func (a *app) printPlanPreview(w io.Writer, d api.PlanPreview, assumed string, title func(string) string) {
	if d.Stopped != "" {
		a.warn(w, "planning was paused by %s; this is what the planner would do", sanitize(d.Stopped))
	}
	if assumed == "" {
		a.printLastPlan(w, d, title)
	} else {
		defer func() { // Keep the last real plan apart from the hypothetical one.
			fmt.Fprintln(w)
			a.printLastPlan(w, d, title)
		}()
		fmt.Fprintf(w, "Plan for %s:\n", sanitize(assumed))
	}
	if assumed != "" {
		a.printImpact(w, d.Impact)
	}
	a.printPlanReport(w, d.Report)
	a.printBlueprintDiff(w, d.Diff)
	for i, step := range d.LaterSteps {
		fmt.Fprintf(w, "\nStep %d, after the previous step is applied:\n", i+2)
		a.printPlanReport(w, api.PlanReport{Done: step.Report.Done, Refused: step.Report.Refused})
		a.printBlueprintDiff(w, step.Diff)
	}
	switch {
	case d.Final == nil:
		fmt.Fprintln(w, "\nMore steps follow.")
	case len(d.LaterSteps) > 0:
		fmt.Fprintln(w, "\nNo further changes.")
		a.printPlanReport(w, api.PlanReport{Refused: d.Final.Refused, Waits: d.Final.Waits, Notes: d.Final.Notes})
	}
}

// printLastPlan prints the result of the last planning run, the blockers that it
// reported and the preview does not, and any delivery failures.
func (a *app) printLastPlan(w io.Writer, d api.PlanPreview, title func(string) string) {
	if l := d.Last; l != nil {
		result := "no changes"
		if l.Report.Blueprint != "" {
			result = fmt.Sprintf("created blueprint %s with %s", api.ShortID(l.Report.Blueprint), api.Count(len(l.Report.Done), "change"))
		}
		fmt.Fprintf(w, "Last plan %s (seed %s): %s\n", a.relativeTime(&l.At), sanitize(l.Seed), result)
		a.printPlanReport(w, api.PlanReport{Waits: explain.LinesExcept(l.Report.Waits, d.Report.Waits), Refused: explain.LinesExcept(l.Report.Refused, d.Report.Refused)})
	}
	for _, u := range d.DeliveryFailures {
		a.warn(w, "node %s: %s", title(u.NodeID), sanitize(explain.DeliveryFailure(u)))
	}
}
