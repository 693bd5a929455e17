package rolloutcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func budgetCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("budget", "Limit how much of the fleet muster disrupts at once",
		`The disruption budget limits how many nodes are drained, rebooting or being emptied for
removal at once. A change that would exceed it waits. Each module has its own limits as
well: place.minimum and rollout.batch. For the times at which reboots and patches may
begin, see "muster maintenance".`,
		budgetShow(a), budgetSet(a))
}

func budgetShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show",
		Short: "Show the disruption budget and its current use",
		Long: `Show the disruption budget, the nodes that count against it, and each module's
available placements next to its minimum.`,
		Example: `  muster rollout budget show`,
		RunE:    cmdutil.CallAndShow(a, cmdutil.Fleet.Budget, printBudgetStatus),
	}
}

// budgetFields returns the settings of b as arguments for PrintFields.
func budgetFields(b api.Budget) []any {
	return []any{
		"max unavailable", cmp.Or(string(b.MaxUnavailable), "no limit"),
		"domain", cmp.Or(b.Domain, "none"),
		"min healthy", (time.Duration(b.MinHealthySeconds) * time.Second).String(),
		"max faulty", b.FaultyAmount(),
	}
}

func printBudgetStatus(a *cmdutil.App, w io.Writer, s api.BudgetStatus) {
	use := api.Count(len(s.Unavailable), "node")
	if s.Limit > 0 {
		use = fmt.Sprintf("%d of %s allowed", len(s.Unavailable), api.Count(s.Limit, "node"))
	}
	fields := budgetFields(s.Budget)
	if len(s.Windows) > 0 {
		fields = append(fields, "window", s.Window.String())
	}
	a.PrintFields(w, append(fields, "unavailable", use)...)

	var rows [][]any
	for _, n := range s.Unavailable {
		rows = append(rows, []any{n.Node, n.Domain, n.Reason})
	}
	a.PrintSection(w, []string{"NODE", "DOMAIN", "REASON"}, rows)

	rows = cmdutil.Rows(s.Faulty, func(n api.FaultyNode) []any {
		if n.Avoided {
			return []any{n.Node, n.Since, "none"}
		}
		return []any{n.Node, n.Since,
			display.Label{Text: fmt.Sprint("allowed: beyond the limit of ", s.FaultyLimit), Severity: display.Danger}}
	})
	a.PrintSection(w, []string{"FAULTY NODE", "SINCE", "NEW PLACEMENTS"}, rows)

	rows = nil
	for _, m := range s.Modules {
		available := display.Label{Text: fmt.Sprint(m.Available)}
		if m.Available < m.Minimum {
			available.Severity = display.Danger
		}
		rows = append(rows, []any{m.Module, available, m.Minimum})
	}
	a.PrintSection(w, []string{"MODULE", "AVAILABLE", "MINIMUM"}, rows)
}

func budgetSet(a *cmdutil.App) *cobra.Command {
	var maxUnavailable, maxFaulty, domain, minHealthy string
	var change api.BudgetChange
	c := &cobra.Command{
		Use:   "set",
		Short: "Change the disruption budget",
		Long: `Change the settings that you name, and keep the others. A lower budget does not
interrupt changes that have started.

A percentage is rounded down, but always allows one node. With --domain, all unavailable
nodes must have the same value of that label, so muster works on one rack at a time.

--max-faulty limits how many nodes get no new placements because of a critical condition.

For maintenance windows and recurring patches, see "muster maintenance set".`,
		Example: `  muster rollout budget set --max-unavailable 2
  muster rollout budget set --max-unavailable 25% --domain rack
  muster rollout budget set --domain ""   # any nodes together
  muster rollout budget set --min-healthy 1m`,
		Annotations: trait.Set(trait.Previewable),
		PreRunE: func(c *cobra.Command, _ []string) error {
			if maxUnavailable != "" {
				change.MaxUnavailable = new(module.Amount(maxUnavailable))
				if err := change.MaxUnavailable.Validate(); err != nil {
					return cmdutil.Usagef("--max-unavailable: %v", err)
				}
			}
			if maxFaulty != "" {
				change.MaxFaulty = new(module.Amount(maxFaulty))
				if err := change.MaxFaulty.Validate(); err != nil {
					return cmdutil.Usagef("--max-faulty: %v", err)
				}
			}
			if c.Flags().Changed("domain") {
				change.Domain = &domain
			}
			if minHealthy != "" {
				invalid := cmdutil.Usagef("--min-healthy: %q must be whole seconds from 0s to %s, such as 30s or 2m",
					minHealthy, display.ShortDuration(api.MaxMinHealthy))
				d, err := api.ParseDuration(minHealthy)
				if err != nil {
					return invalid
				}
				if d < 0 || d > api.MaxMinHealthy || d%time.Second != 0 {
					return invalid
				}
				change.MinHealthySeconds = new(int(d / time.Second))
			}
			if change == (api.BudgetChange{}) {
				return cmdutil.Usagef("nothing to change: use --max-unavailable, --max-faulty, --domain or --min-healthy")
			}
			return nil
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			send := func(ctx context.Context) (api.Budget, error) { return f.SetBudget(ctx, change) }
			b, err := cmdutil.Perform(a, c, &cmdutil.Change{Action: "change the disruption budget", HasDiff: true}, send)
			if err != nil {
				return err
			}
			if domain != "" {
				warnAboutUnlabeledNodes(c.Context(), a, f, domain)
			}
			return a.PrintResult(b, func(w io.Writer) { a.PrintFields(w, budgetFields(b)...) })
		}),
	}
	c.Flags().StringVar(&maxUnavailable, "max-unavailable", "", "nodes that may be unavailable at once: a count, or a percentage such as 10%")
	c.Flags().StringVar(&maxFaulty, "max-faulty", "",
		"nodes with a critical condition that the planner avoids: a count, or a percentage")
	c.Flags().StringVar(&domain, "domain", "", `label, such as rack, whose value all unavailable nodes must share; "" clears it`)
	c.Flags().StringVar(&minHealthy, "min-healthy", "", "how long a placement must stay healthy after a start before muster relies on it")
	cmdutil.AllowEmpty(c, "domain")
	cmdutil.OptionalReason(c)
	return c
}

// warnAboutUnlabeledNodes warns if any nodes lack the given label, by which the disruption budget
// groups nodes (--domain). It ignores an error in listing the nodes, because the budget has already
// been set and the command has succeeded.
func warnAboutUnlabeledNodes(ctx context.Context, a *cmdutil.App, f api.Fleet, label string) {
	nodes, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	if err != nil {
		return
	}
	if warning := explain.UnlabeledNodes(nodes, label); warning != "" {
		a.Warn(a.Stderr, "%s; set it with muster machine label", warning)
	}
}
