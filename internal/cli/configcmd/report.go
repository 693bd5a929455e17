package configcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// Report returns the command "muster machine config report".
func Report(a *cmdutil.App) *cobra.Command {
	var now, briefing, health bool
	c := &cobra.Command{
		Use:   "report MACHINE...",
		Short: "Show the result of a node's last apply",
		Long: `Show the result of a node's last apply, as reported by its agent. Resources that
are ok are only counted. The others are listed with one of these outcomes:

  changed  the agent changed the resource to match the declaration
  kept     the resource differs, but may not be changed without "adopt"
  unknown  the agent could not determine the resource's state, or is still at work
  failed   the agent could not apply the resource

Admins and full keys also see the last log lines of a failed service or container.

With --now, the agent applies the declaration again and the command waits for the
new report. That also clears the warning about recurring drift, unless it has recurred.
Every change that the agent had reverted is then tried again, within the disruption budget.

--briefing lists every resource as ok, kept, unknown or failed, like "muster-host
briefing" on the machine. Its JSON format is stable.

--health shows the placements whose modules define a health check. The agent checks
every 10 seconds; a placement becomes unhealthy after three consecutive failures.

Exits with code 1 if the apply failed or, with --health, if a placement is unhealthy.`,
		Example: `  muster machine config report 8CX2P53
  muster machine config report 8CX2P53 --now
  muster machine config report 8CX2P53 --briefing -o json
  muster machine config report 8CX2P53 --health`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			if now {
				if err := reportNow(c.Context(), a, f, n); err != nil {
					return err
				}
			}
			switch {
			case briefing:
				return showBriefing(c.Context(), a, f, n)
			case health:
				return showHealth(c.Context(), a, f, n)
			}
			r, err := f.NodeReport(c.Context(), n.ID)
			if err != nil {
				return err
			}
			err = a.PrintResult(r, func(w io.Writer) {
				a.PrintFields(w, "node", r.NodeID, "outcome", describeOutcome(r.Report),
					"reported", r.ReportedAt, "trigger", r.Report.Trigger, "version", r.Report.Version,
					"ok", r.Report.CountOutcomes()[resource.OutcomeOK])
				if rollback := r.Report.AgentRollback; rollback != nil {
					a.Warn(w, "%s", rollback.String())
				}
				printReport(a, w, r.Report)
				for _, remedy := range explain.Remedies(n.Ref(), r.Report) {
					fmt.Fprintln(a.Stderr, display.Clean(remedy))
				}
				if r.Notable != nil && r.Report.Outcome == resource.OutcomeOK {
					fmt.Fprintf(w, "\nprevious notable apply, %s:\n", a.RelativeTime(&r.Notable.Finished))
					printReport(a, w, *r.Notable)
				}
				warnStale(c.Context(), a, f, n, r.Report.Generation)
			})
			if err != nil {
				return err
			}
			if r.Report.Outcome == resource.OutcomeFailed {
				return applyFailure(n.Name(), r.Report.Outcome)
			}
			return nil
		}),
	}
	c.Flags().BoolVar(&now, "now", false, "run an apply first and wait for its report; also retries every reverted change")
	c.Flags().BoolVar(&briefing, "briefing", false, "list every resource with its status, in a stable format")
	c.Flags().BoolVar(&health, "health", false, "show the results of health checks instead")
	c.SuggestFor = []string{"briefing", "health"}
	cmdutil.FlagExcludes(c, "briefing", "health")
	return c
}

// describeOutcome returns the outcome of an apply, or says that it has none yet.
func describeOutcome(r resource.Report) resource.Outcome {
	if r.Outcome == resource.OutcomeUnknown && r.InProgress() {
		return "in progress"
	}
	return r.Outcome
}

// showBriefing implements --briefing. It prints the result of node n's last apply for every resource,
// and returns an error if the apply failed.
func showBriefing(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.Node) error {
	r, err := f.NodeReport(ctx, n.ID)
	if err != nil {
		return err
	}
	b := r.Report.Briefing()
	err = a.PrintResult(b, func(w io.Writer) {
		fmt.Fprint(w, sanitizeBriefing(b).Text())
		warnStale(ctx, a, f, n, b.Generation)
	})
	if err != nil {
		return err
	}
	if b.Outcome == resource.OutcomeFailed {
		return applyFailure(n.Name(), b.Outcome)
	}
	return nil
}

// sanitizeBriefing returns a copy of the per-resource apply results b without terminal control
// characters. The results come from a node, and are untrusted.
func sanitizeBriefing(b resource.Briefing) resource.Briefing {
	b.Lines = slices.Clone(b.Lines)
	for i, l := range b.Lines {
		l.Ref = resource.Ref(display.Clean(string(l.Ref)))
		l.Outcome = resource.Outcome(display.Clean(string(l.Outcome)))
		l.Action = resource.LineAction(display.Clean(string(l.Action)))
		l.Reason = display.Clean(l.Reason)
		l.Differences = slices.Clone(l.Differences)
		for j, d := range l.Differences {
			l.Differences[j] = resource.Difference{Field: display.Clean(d.Field), Is: display.Clean(d.Is), Want: display.Clean(d.Want)}
		}
		b.Lines[i] = l
	}
	return b
}

// printReport prints the changes that the agent reverted, a table of the resources that are not simply
// ok, and the resources' log excerpts.
func printReport(a *cmdutil.App, w io.Writer, r resource.Report) {
	var rows [][]any
	for _, revert := range r.Reverts {
		fmt.Fprintf(w, "the agent %s\n", display.Clean(revert.String()))
	}
	for _, l := range r.Lines {
		if l.Outcome == resource.OutcomeOK && l.Reason == "" {
			continue
		}
		reason := display.Clean(l.Reason)
		switch {
		case reason != "": // the agent's own reason takes precedence
		case l.RecurringDrift:
			reason = "recurring drift: changed repeatedly outside muster"
		case l.Drift:
			reason = "drift: changed outside muster"
		}
		rows = append(rows, []any{l.Ref, l.Outcome, l.Action, reason})
	}
	a.PrintSection(w, []string{"RESOURCE", "OUTCOME", "ACTION", "REASON"}, rows)
	for _, l := range r.Lines {
		cmdutil.PrintLogExcerpt(w, string(l.Ref), l.Log)
	}
}

// showHealth prints the health of the placements on n. It returns an error if one is
// unhealthy or unknown.
func showHealth(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.Node) error {
	h, err := f.NodeHealth(ctx, n.ID)
	if err != nil {
		return err
	}
	err = a.PrintResult(h, func(w io.Writer) {
		defer WarnHeld(a, n)
		if h.UnavailableReason != "" {
			fmt.Fprintf(a.Stderr, "health is unknown on %s: %s\n", display.Clean(n.Name()), h.UnavailableReason)
		}
		cmdutil.List[api.PlacementHealth]{
			Columns: []string{"PLACEMENT", "HEALTHY", "CAUGHT UP", "SINCE", "REASON"},
			Row: func(p api.PlacementHealth) []any {
				if p.Unknown != "" {
					return []any{p.ID, "unknown", "unknown", "-", p.Unknown.String()}
				}
				return []any{p.ID, cmdutil.YesNo(p.Healthy), cmdutil.YesNo(p.CaughtUp), p.Since, p.Reason}
			},
			Notes: func(w io.Writer, p api.PlacementHealth) { cmdutil.PrintLogExcerpt(w, p.ID, p.Log) },
			Empty: "the agent on " + display.Clean(n.Name()) + " has not reported any placement health",
		}.PrintTable(a, w, h.Placements)
	})
	if err != nil {
		return err
	}
	if len(h.Placements) > 0 && h.Placements[0].Unknown != "" {
		return fmt.Errorf("the health of the placements on node %s is unknown; see muster machine explain %s", n.Name(), n.Ref())
	}
	if slices.ContainsFunc(h.Placements, func(p api.PlacementHealth) bool { return !p.Healthy }) {
		return fmt.Errorf("node %s has unhealthy placements", n.Name())
	}
	return nil
}

// WarnHeld warns if a node's registration state prevents it from receiving changes.
func WarnHeld(a *cmdutil.App, n api.Node) {
	if n.Held != "" {
		a.Warn(a.Stderr, "the node is %s; for options, run muster machine explain %s", explain.Held(n.Held), n.ServerUUID)
	}
}

// warnStale warns if an agent's report for the given declaration generation may be out
// of date.
func warnStale(ctx context.Context, a *cmdutil.App, f api.Fleet, n api.Node, generation int64) {
	if n.State == api.NodeDecommissioned {
		a.Warn(a.Stderr, "the node is decommissioned: this is its agent's last report")
		return
	}
	// The agent's last report is needed only to say why the agent reverted a change. A warning can do
	// without that reason, so an error is ignored.
	reported, _ := f.NodeReport(ctx, n.ID)
	last := reported.Report
	switch d, err := f.Declaration(ctx, n.ID); {
	case api.IsCode(err, api.CodeNotFound): // the node has no declaration to compare with
	case err != nil:
		a.Warn(a.Stderr, "cannot check whether this report is about the newest declaration: %s", err.Error())
	case d.Own != nil && d.Own.Reverted: // the agent reverted the resources declared directly on the node
		reason := cmp.Or(last.RevertOf(resource.OwnPart), &resource.Revert{}).Reason
		a.Warn(a.Stderr, "%s", explain.Reverted(n.Ref(), reason))
	case d.Generation > generation:
		a.Warn(a.Stderr, "this report is about an earlier declaration; the agent has not reported on the newest one yet")
	}
	WarnHeld(a, n)
}

// reportTimeout is how long "muster machine config report --now" waits for the agent's new report.
const reportTimeout = time.Minute

// reportNow asks a node's agent to apply and report, and waits for the report.
func reportNow(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.Node) error {
	if n.Link != nil && !n.Link.Linked {
		return fmt.Errorf("cannot request a report from %s: its agent has been disconnected since %s UTC",
			n.Name(), n.Link.LastLinked.UTC().Format(time.DateTime))
	}
	command, err := f.SendCommand(ctx, n.ID, api.CommandReportNow)
	if err != nil {
		return err
	}
	fmt.Fprintf(a.Stderr, "waiting for a report from %s, requested at %s UTC\n",
		display.Clean(n.Name()), command.RequestedAt.UTC().Format(time.DateTime))
	deadline := time.Now().Add(reportTimeout)
	return a.Await(ctx, func(ctx context.Context) (string, error) {
		d, err := f.Node(ctx, n.ID)
		if err != nil {
			return "", err
		}
		isLate := time.Now().After(deadline)
		if slices.ContainsFunc(d.Commands, func(o api.NodeCommand) bool { return o.Kind == api.CommandReportNow }) {
			if isLate {
				return "", fmt.Errorf("no report from %s within %v; check \"muster machine config report\" later", n.ID, reportTimeout)
			}
			return "a report from " + n.Name(), nil
		}
		r, err := f.NodeReport(ctx, n.ID)
		if err != nil {
			return "", err
		}
		if r.Report.InProgress() && !isLate { // a late report is shown as it is, and names what is running
			return n.Name() + " to finish its apply", nil
		}
		return "", nil
	})
}
