package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

// A whatIfOption is a hypothetical change that "muster plan --what-if" can preview.
type assumption struct {
	verb, about, what string
	find              func(a *app, ctx context.Context, f fleet, ref string) (api.WhatIf, error)
}

var assumptions = []assumption{
	{"expunge", "NODE", "expunge a node and lose its placements", ofNode(lifecycle.Expunge)},
	{"remove", "NODE", "drain and remove a node", ofNode(lifecycle.GracefulRemove)},
	{"quiesce", "NODE", "drain a node for maintenance", ofNode(lifecycle.Quiesce)},
	{"no-provision", "NODE", "stop placing new work on a node", ofNode(lifecycle.NoProvision)},
	{"resume", "NODE", "return a node to service", ofNode(lifecycle.Resume)},
	{"expunge-disk", "DISK", "expunge a disk and lose its data", ofDisk(lifecycle.Expunge)},
	{"remove-disk", "DISK", "drain and remove a disk", ofDisk(lifecycle.GracefulRemove)},
	{"add-module", "FILE", "add a module version", func(a *app, _ context.Context, _ fleet, ref string) (api.WhatIf, error) {
		m, err := a.readModule(ref)
		return api.WhatIf{AddModule: &m}, err
	}},
	{"remove-module", "NAME", "remove a module", func(_ *app, _ context.Context, _ fleet, ref string) (api.WhatIf, error) {
		return api.WhatIf{RemoveModule: ref}, nil
	}},
}

func ofNode(e api.Event) func(*app, context.Context, fleet, string) (api.WhatIf, error) {
	return func(_ *app, ctx context.Context, f fleet, ref string) (api.WhatIf, error) {
		n, err := node(ctx, f, ref)
		return api.WhatIf{Event: e, Node: n.ID}, err
	}
}

func ofDisk(e api.Event) func(*app, context.Context, fleet, string) (api.WhatIf, error) {
	return func(_ *app, ctx context.Context, f fleet, ref string) (api.WhatIf, error) {
		d, err := disk(ctx, f, ref)
		return api.WhatIf{Event: e, Disk: d.ID}, err
	}
}

func (a *app) planCmd() *cobra.Command {
	var verb string
	var could strings.Builder
	verbs := make([]string, len(assumptions))
	for i, x := range assumptions {
		verbs[i] = x.verb
		fmt.Fprintf(&could, "  %-21s %s\n", x.verb+" "+x.about, x.what)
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

` + strings.TrimSuffix(could.String(), "\n"),
		Example: `  muster plan
  muster plan --what-if expunge 8CX2P53
  muster plan --what-if add-module web.yaml -o json`,
		Args: func(c *cobra.Command, args []string) error {
			i := slices.Index(verbs, verb)
			switch {
			case verb == "":
				return names()(c, args)
			}
			return names(assumptions[i].about)(c, args)
		},
		RunE: a.with(func(c *cobra.Command, f fleet, args []string) error {
			var w api.WhatIf
			if i := slices.Index(verbs, verb); i >= 0 {
				var err error
				if w, err = assumptions[i].find(a, c.Context(), f, args[0]); err != nil {
					return err
				}
			}
			d, err := f.Plan(c.Context(), w)
			if err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) {
				a.drawDryPlan(w, d, strings.TrimSpace(verb+" "+strings.Join(args, " ")), a.titler(c.Context(), f))
			})
		}),
	}
	choiceVar(c, &verb, "what-if", "", "preview a hypothetical change", verbs...)
	return c
}

func (a *app) drawDryPlan(w io.Writer, d api.PlanPreview, assumed string, title func(string) string) {
	if d.Stopped != "" {
		a.warn(w, "planning was paused by %s; this is what the planner would do", said(d.Stopped))
	}
	if assumed == "" {
		a.drawLastPlan(w, d, title)
	} else {
		defer func() { // Keep the last real plan apart from the hypothetical one.
			fmt.Fprintln(w)
			a.drawLastPlan(w, d, title)
		}()
		fmt.Fprintf(w, "Plan for %s:\n", said(assumed))
	}
	a.drawPlanReport(w, d.Report)
	a.drawBlueprintDiff(w, d.Diff)
	for i, step := range d.LaterSteps {
		fmt.Fprintf(w, "\nStep %d, after the previous step is applied:\n", i+2)
		a.drawPlanReport(w, api.PlanReport{Done: step.Report.Done, Refused: step.Report.Refused})
		a.drawBlueprintDiff(w, step.Diff)
	}
	switch {
	case d.Final == nil:
		fmt.Fprintln(w, "\nMore steps follow.")
	case len(d.LaterSteps) > 0:
		fmt.Fprintln(w, "\nNo further changes.")
		a.drawPlanReport(w, api.PlanReport{Refused: d.Final.Refused, Waits: d.Final.Waits, Notes: d.Final.Notes})
	}
}

// printLastPlan prints the result of the last planning run, the blockers that it
// reported and the preview does not, and any delivery failures.
func (a *app) drawLastPlan(w io.Writer, d api.PlanPreview, title func(string) string) {
	if l := d.Last; l != nil {
		result := "no changes"
		if l.Report.Blueprint != "" {
			result = fmt.Sprintf("created blueprint %s with %s", api.ShortID(l.Report.Blueprint), api.Count(len(l.Report.Done), "change"))
		}
		fmt.Fprintf(w, "Last plan %s (seed %s): %s\n", a.ago(&l.At), said(l.Seed), result)
		a.drawPlanReport(w, api.PlanReport{Waits: explain.Unsaid(l.Report.Waits, d.Report.Waits), Refused: explain.Unsaid(l.Report.Refused, d.Report.Refused)})
	}
	for _, u := range d.DeliveryFailures {
		a.warn(w, "node %s: %s", title(u.NodeID), said(explain.Untold(u)))
	}
}

func (a *app) explainCmd() *cobra.Command {
	return group("explain", "Explain the state of a machine, node, disk or placement",
		`Explain the state of a node, disk or placement: its current status, the last change
and its reason, the planner's next steps, and what they are waiting for.

For a machine, including one that is expected, in conflict or deleted, shows how it
reached its state, what will happen without intervention and when, and the commands
you can run. To debug network boot, use "muster boot explain".`,
		explaining(a, api.SubjectMachine, "MACHINE", "8CX2P53", anyMachine, func(id string) string { return id }),
		explaining(a, api.SubjectNode, "NODE", "8CX2P53", node, func(n api.Node) string { return n.ID }),
		explaining(a, api.SubjectDisk, "DISK", "S4EVNX0R", disk, func(d api.NodeDisk) string { return d.ID }),
		explaining(a, api.SubjectPlacement, "PLACEMENT", "db-2", placement, func(p api.PlacementDetail) string { return p.ID }))
}

// findAnyMachine resolves ref to the ID of a machine in any state. A registered machine
// takes precedence, because its explanation lists the machines that conflict with it.
func anyMachine(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if r, err := machine(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return r.ServerUUID, err
	}
	if m, err := hardware(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return m.ID, err
	}
	if x, err := expected(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return x.ID, err
	}
	if uuid, err := pastUUID(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return uuid, err
	}
	return "", &hinted{api.Problemf(api.CodeNotFound, "no registered, conflicting or expected machine matches %q", ref), "muster machine ls; " + forgottenHint}
}

func explaining[T any](a *app, kind api.Subject, arg, example string,
	find func(context.Context, api.Fleet, string) (T, error), id func(T) string) *cobra.Command {
	return &cobra.Command{
		Use:     string(kind) + " " + arg,
		Short:   "Explain a " + string(kind) + "'s state and next steps",
		Example: "  muster explain " + string(kind) + " " + example,
		Args:    names(arg),
		RunE: on(a, find, func(c *cobra.Command, f fleet, found T) error {
			x, err := f.Explain(c.Context(), kind, id(found))
			if err != nil {
				return err
			}
			return a.show(x, func(w io.Writer) { a.drawExplained(w, x) })
		}),
	}
}

func (a *app) drawExplained(w io.Writer, x api.Explanation) {
	for _, line := range x.Status {
		fmt.Fprintln(w, said(line))
	}
	if x.LastChange != nil {
		why := ""
		if x.LastChange.Reason != "" {
			why = ": " + said(x.LastChange.Reason)
		}
		fmt.Fprintf(w, "\nLast change %s (blueprint %d, by %s)%s\n", a.ago(&x.LastChange.At), x.LastChange.Number, said(x.LastChange.By), why)
		for _, l := range x.LastChange.Lines {
			fmt.Fprintf(w, "  %s\n", said(l.Text))
		}
	}
	fmt.Fprintln(w)
	if len(x.Next)+len(x.Waits)+len(x.Refused)+len(x.Notes) == 0 {
		fmt.Fprintln(w, "No pending changes.")
	} else {
		fmt.Fprintln(w, "Next:")
	}
	a.drawPlanReport(w, api.PlanReport{Done: x.Next, Waits: x.Waits, Refused: x.Refused, Notes: x.Notes})
	if len(x.SuggestedActions) > 0 {
		fmt.Fprintln(w, "\nSuggested actions:")
	}
	for _, way := range x.SuggestedActions {
		fmt.Fprintf(w, "  %s\n      %s\n", said(way.Command), said(way.Effect))
	}
}
