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

// An assumption is a change that a dry plan can assume: what it is about, and
// how it is found.
type assumption struct {
	verb, about, what string
	find              func(a *app, ctx context.Context, f fleet, ref string) (api.WhatIf, error)
}

var assumptions = []assumption{
	{"expunge", "NODE", "it is cut off for good, and what is there is lost", ofNode(lifecycle.Expunge)},
	{"remove", "NODE", "it is removed gracefully", ofNode(lifecycle.GracefulRemove)},
	{"quiesce", "NODE", "it is to be quiet for a while", ofNode(lifecycle.Quiesce)},
	{"no-provision", "NODE", "it gets nothing new", ofNode(lifecycle.NoProvision)},
	{"resume", "NODE", "it is to serve again", ofNode(lifecycle.Resume)},
	{"expunge-disk", "DISK", "it is gone, and what is on it is lost", ofDisk(lifecycle.Expunge)},
	{"remove-disk", "DISK", "it is removed gracefully", ofDisk(lifecycle.GracefulRemove)},
	{"add-module", "FILE", "this version of a module is wanted", func(a *app, _ context.Context, _ fleet, ref string) (api.WhatIf, error) {
		m, err := a.readModule(ref)
		return api.WhatIf{AddModule: &m}, err
	}},
	{"remove-module", "NAME", "a module is wanted no more", func(_ *app, _ context.Context, _ fleet, ref string) (api.WhatIf, error) {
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
		Short: "Show what the planner would do next, and what it waits for; nothing is changed",
		Long: `Show what the planner would do next, and what it waits for; nothing is changed. The
lines say what is refused until somebody acts, what waits and for what, and what is
planned; below them is what the next blueprint would differ by.

Plans go in steps: a replica leaves only once another is up. The first is shown,
and below it those that would come once hosts have done as they are told, if
nothing else happens, until nothing changes any more. With --what-if a change is
assumed that nobody has made:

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
	choiceVar(c, &verb, "what-if", "", "assume a change", verbs...)
	return c
}

func (a *app) drawDryPlan(w io.Writer, d api.PlanPreview, assumed string, title func(string) string) {
	if d.Stopped != "" {
		a.warn(w, "planning was stopped by %s; this is what it would do", said(d.Stopped))
	}
	if assumed == "" {
		a.drawLastPlan(w, d, title)
	} else {
		defer func() { // what was is not what would be
			fmt.Fprintln(w)
			a.drawLastPlan(w, d, title)
		}()
		fmt.Fprintf(w, "what would come of %s:\n", said(assumed))
	}
	a.drawPlanReport(w, d.Report)
	a.drawBlueprintDiff(w, d.Diff)
	for i, step := range d.LaterSteps {
		fmt.Fprintf(w, "\nstep %d, once hosts have done that\n", i+2)
		a.drawPlanReport(w, api.PlanReport{Done: step.Report.Done, Refused: step.Report.Refused})
		a.drawBlueprintDiff(w, step.Diff)
	}
	switch {
	case d.Final == nil:
		fmt.Fprintln(w, "\nand more steps after those")
	case len(d.LaterSteps) > 0:
		fmt.Fprintln(w, "\nthen nothing changes any more")
		a.drawPlanReport(w, api.PlanReport{Refused: d.Final.Refused, Waits: d.Final.Waits, Notes: d.Final.Notes})
	}
}

// drawLastPlan says what the planner did last, and what it said that a plan made now
// does not; below it, whom it could not tell.
func (a *app) drawLastPlan(w io.Writer, d api.PlanPreview, title func(string) string) {
	if l := d.Last; l != nil {
		result := "nothing was to be changed"
		if l.Report.Blueprint != "" {
			result = fmt.Sprintf("blueprint %s was made, with %s", api.ShortID(l.Report.Blueprint), api.Count(len(l.Report.Done), "change"))
		}
		fmt.Fprintf(w, "planned last %s, with seed %s: %s\n", a.ago(&l.At), said(l.Seed), result)
		a.drawPlanReport(w, api.PlanReport{Waits: explain.Unsaid(l.Report.Waits, d.Report.Waits), Refused: explain.Unsaid(l.Report.Refused, d.Report.Refused)})
	}
	for _, u := range d.DeliveryFailures {
		a.warn(w, "node %s: %s", title(u.NodeID), said(explain.Untold(u)))
	}
}

func (a *app) explainCmd() *cobra.Command {
	return group("explain", "Why a machine, a node, a disk or a placement is as it is, and what comes next",
		`Say why a node, a disk or a placement is as it is: what is true of it, what was
done about it last and why, what a plan made now would do, and what that waits for.
Of a machine, also one that is expected, in conflict or forgotten: what led to its
state, what happens if nobody acts and when, and the commands that lead out of it.
Why a machine boots, or does not, is said by "muster boot explain".`,
		explaining(a, api.SubjectMachine, "MACHINE", "8CX2P53", anyMachine, func(id string) string { return id }),
		explaining(a, api.SubjectNode, "NODE", "8CX2P53", node, func(n api.Node) string { return n.ID }),
		explaining(a, api.SubjectDisk, "DISK", "S4EVNX0R", disk, func(d api.NodeDisk) string { return d.ID }),
		explaining(a, api.SubjectPlacement, "PLACEMENT", "db-2", placement, func(p api.PlacementDetail) string { return p.ID }))
}

// anyMachine finds an id of a machine, however far it has come. One that is
// registered wins: its explanation names those that wait because of it.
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
	return "", &hinted{api.Problemf(api.CodeNotFound, "%q names no machine that is registered, in conflict or expected", ref), "muster machine ls; " + forgottenHint}
}

func explaining[T any](a *app, kind api.Subject, arg, example string,
	find func(context.Context, api.Fleet, string) (T, error), id func(T) string) *cobra.Command {
	return &cobra.Command{
		Use:     string(kind) + " " + arg,
		Short:   "Say why a " + string(kind) + " is as it is, what comes next, and what it waits for",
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
		fmt.Fprintf(w, "\nlast, %s, in blueprint %d by %s%s\n", a.ago(&x.LastChange.At), x.LastChange.Number, said(x.LastChange.By), why)
		for _, l := range x.LastChange.Lines {
			fmt.Fprintf(w, "  %s\n", said(l.Text))
		}
	}
	fmt.Fprintln(w)
	if len(x.Next)+len(x.Waits)+len(x.Refused)+len(x.Notes) == 0 {
		fmt.Fprintln(w, "nothing comes next, and it waits for nothing")
	} else {
		fmt.Fprintln(w, "next")
	}
	a.drawPlanReport(w, api.PlanReport{Done: x.Next, Waits: x.Waits, Refused: x.Refused, Notes: x.Notes})
	if len(x.SuggestedActions) > 0 {
		fmt.Fprintln(w, "\nwhat you can do")
	}
	for _, way := range x.SuggestedActions {
		fmt.Fprintf(w, "  %s\n      %s\n", said(way.Command), said(way.Effect))
	}
}
