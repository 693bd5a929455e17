package rolloutcmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

// A whatIfOption is a hypothetical change that "muster rollout plan --what-if" can preview.
type whatIfOption struct {
	verb, placeholder, description string
	find                           func(a *cmdutil.App, ctx context.Context, f cmdutil.Fleet, ref string) (api.WhatIf, error)
	complete                       cmdutil.Completer // nil for a file
}

var whatIfOptions = []whatIfOption{
	{"expunge", "MACHINE", "expunge a node and lose its placements", nodeWhatIf(lifecycle.Expunge), cmdutil.ForVerb(cmdutil.CompleteNodes, "expunge")},
	{"remove", "MACHINE", "evacuate and remove a node", nodeWhatIf(lifecycle.GracefulRemove), cmdutil.ForVerb(cmdutil.CompleteNodes, "remove")},
	{"drain", "MACHINE", "drain a node for maintenance", nodeWhatIf(lifecycle.Quiesce), cmdutil.ForVerb(cmdutil.CompleteNodes, "drain")},
	{"cordon", "MACHINE", "stop placing new work on a node", nodeWhatIf(lifecycle.NoProvision), cmdutil.ForVerb(cmdutil.CompleteNodes, "cordon")},
	{"uncordon", "MACHINE", "return a node to service", nodeWhatIf(lifecycle.Resume), cmdutil.ForVerb(cmdutil.CompleteNodes, "uncordon")},
	{"expunge-disk", "DISK", "expunge a disk and lose its data", diskWhatIf(lifecycle.Expunge), cmdutil.ForVerb(cmdutil.CompleteDisks, "expunge")},
	{"remove-disk", "DISK", "evacuate and remove a disk", diskWhatIf(lifecycle.GracefulRemove), cmdutil.ForVerb(cmdutil.CompleteDisks, "remove")},
	{"add-module", "FILE", "add a module version", func(a *cmdutil.App, _ context.Context, _ cmdutil.Fleet, ref string) (api.WhatIf, error) {
		m, _, err := a.ReadModule(ref)
		return api.WhatIf{AddModules: []module.Module{m}}, err
	}, nil},
	{"remove-module", "NAME", "remove a module", func(_ *cmdutil.App, _ context.Context, _ cmdutil.Fleet, ref string) (api.WhatIf, error) {
		return api.WhatIf{RemoveModules: []string{ref}}, nil
	}, cmdutil.CompleteDesiredModules},
}

func nodeWhatIf(e api.Event) func(*cmdutil.App, context.Context, cmdutil.Fleet, string) (api.WhatIf, error) {
	return func(_ *cmdutil.App, ctx context.Context, f cmdutil.Fleet, ref string) (api.WhatIf, error) {
		n, err := find.Node(ctx, f, ref)
		return api.WhatIf{Event: e, Nodes: []string{n.ID}}, err
	}
}

func diskWhatIf(e api.Event) func(*cmdutil.App, context.Context, cmdutil.Fleet, string) (api.WhatIf, error) {
	return func(_ *cmdutil.App, ctx context.Context, f cmdutil.Fleet, ref string) (api.WhatIf, error) {
		d, err := find.Disk(ctx, f, ref)
		return api.WhatIf{Event: e, Disks: []string{d.ID}}, err
	}
}

func rolloutPlan(a *cmdutil.App) *cobra.Command {
	var verb string
	var optionHelp strings.Builder
	verbs := make([]string, len(whatIfOptions))
	for i, x := range whatIfOptions {
		verbs[i] = x.verb
		fmt.Fprintf(&optionHelp, "  %-22s %s\n", x.verb+" "+x.placeholder, x.description)
	}
	c := &cobra.Command{
		Use:   "plan [MACHINE | DISK | FILE | NAME]",
		Short: "Preview the planner's next changes",
		Long: `Preview the planner's next changes without applying them. The output lists changes
that are refused until an operator acts, changes that are waiting, and planned
changes, followed by a diff of the next blueprint.

Plans proceed in steps; for example, a replica is removed only after its replacement
is healthy. Later steps are shown too, assuming that the agents apply each one and
nothing else changes. A long plan is shortened; -o wide prints all of it.

--what-if previews a hypothetical change. It prints the impact and the steps; add -o wide
for the waits and the diff of each step.

` + strings.TrimSuffix(optionHelp.String(), "\n"),
		Example: `  muster rollout plan
  muster rollout plan --what-if expunge 8CX2P53
  muster rollout plan --what-if add-module web.yaml -o json`,
		Args: func(c *cobra.Command, args []string) error {
			if verb == "" {
				return cmdutil.ExactArgs()(c, args)
			}
			return cmdutil.ExactArgs(whatIfOptions[slices.Index(verbs, verb)].placeholder)(c, args)
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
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
			return a.PrintResult(d, func(w io.Writer) {
				if d.Stopped != "" {
					a.Warn(w, "planning was paused by %s; this is what the planner would do", d.Stopped)
				}
				if verb != "" {
					printWhatIf(a, w, d, verb+" "+args[0])
					return
				}
				printLastPlan(a, w, d, a.NodeTitler(c.Context(), f))
				printSteps(a, w, d)
			})
		}),
	}
	cmdutil.ChoiceVar(c, &verb, "what-if", "", "preview a hypothetical change", verbs...)
	c.ValidArgsFunction = func(c *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
		i := slices.Index(verbs, verb)
		if i < 0 || len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return whatIfOptions[i].completion(a)(c, args, prefix)
	}
	return c
}

func (x whatIfOption) completion(a *cmdutil.App) cobra.CompletionFunc {
	if x.complete == nil {
		return cmdutil.Files(cmdutil.DocumentExtensions...)
	}
	return a.FromFleet(x.complete)
}

// printWhatIf prints the impact of a hypothetical change, its steps, and what would still wait afterwards.
func printWhatIf(a *cmdutil.App, w io.Writer, d api.PlanPreview, assumed string) {
	fmt.Fprintf(w, "Plan for %s:\n", display.Clean(assumed))
	a.PrintImpact(w, d.Impact)
	if a.Output == "wide" {
		printSteps(a, w, d)
		return
	}
	brief := cmdutil.OrZero(d.Final)
	brief.Done, brief.Refused = d.Report.Done, append(explain.LinesExcept(d.Report.Refused, brief.Refused), brief.Refused...)
	for _, step := range d.LaterSteps {
		brief.Done = append(brief.Done, step.Report.Done...)
	}
	a.PrintPlanReport(w, api.PlanReport{Done: brief.Done})
	a.PrintPlanReport(w, api.PlanReport{Refused: brief.Refused, Waits: brief.Waits, Notes: brief.Notes})
	if d.Final == nil {
		fmt.Fprintln(w, "More steps follow.")
	}
}

// maxLaterSteps limits the steps that "rollout plan" prints after the first without -o wide.
const maxLaterSteps = 4

// printSteps prints the steps of a preview with their changes to the blueprint.
func printSteps(a *cmdutil.App, w io.Writer, d api.PlanPreview) {
	a.PrintPlanReport(w, d.Report)
	a.PrintBlueprintDiff(w, d.Diff)
	for i, step := range d.LaterSteps {
		if i == maxLaterSteps && a.Output != "wide" {
			fmt.Fprintf(w, "\nand %s; use -o wide to list them all\n", api.Count(len(d.LaterSteps)-i, "more step"))
			break
		}
		fmt.Fprintf(w, "\nStep %d, after the previous step is applied:\n", i+2)
		a.PrintPlanReport(w, api.PlanReport{Done: step.Report.Done, Refused: step.Report.Refused})
		a.PrintBlueprintDiff(w, step.Diff)
	}
	switch {
	case d.Final == nil:
		fmt.Fprintln(w, "\nMore steps follow.")
	case len(d.LaterSteps) > 0:
		fmt.Fprintln(w, "\nNo further changes.")
		a.PrintPlanReport(w, api.PlanReport{Refused: d.Final.Refused, Waits: d.Final.Waits, Notes: d.Final.Notes})
	}
}

// printLastPlan prints the result of the last planning run, the blockers that it
// reported and the preview does not, and any delivery failures.
func printLastPlan(a *cmdutil.App, w io.Writer, d api.PlanPreview, title func(string) string) {
	if l := d.Last; l != nil {
		result := "no changes"
		if l.Report.Blueprint != "" {
			result = fmt.Sprintf("created blueprint %s with %s", api.ShortID(l.Report.Blueprint), api.Count(len(l.Report.Done), "change"))
		}
		fmt.Fprintf(w, "Last plan %s (seed %s): %s\n", a.RelativeTime(&l.At), display.Clean(l.Seed), result)
		a.PrintPlanReport(w, api.PlanReport{Waits: explain.LinesExcept(l.Report.Waits, d.Report.Waits), Refused: explain.LinesExcept(l.Report.Refused, d.Report.Refused)})
	}
	for _, u := range d.DeliveryFailures {
		a.Warn(w, "node %s: %s", title(u.NodeID), explain.DeliveryFailure(u))
	}
}
