package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
)

func (a *app) budgetCmd() *cobra.Command {
	return groupCmd("budget", "Limit how much of the fleet muster disrupts at once",
		`The disruption budget limits how many nodes are drained, rebooting or being emptied for
removal at once. A change that would exceed it waits. Each module has its own limits as
well: place.minimum and rollout.batch.`,
		a.budgetShow(), a.budgetSet())
}

func (a *app) budgetShow() *cobra.Command {
	return &cobra.Command{
		Use:   "show",
		Short: "Show the disruption budget and its current use",
		Long: `Show the disruption budget, the nodes that count against it, and each module's
available placements next to its minimum.`,
		Example: `  muster budget show`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			s, err := f.Budget(c.Context())
			if err != nil {
				return err
			}
			return a.printResult(s, func(w io.Writer) { a.printBudgetStatus(w, s) })
		}),
	}
}

// budgetFields returns the settings of b as arguments for printFields.
func budgetFields(b api.Budget) []string {
	return []string{
		"max unavailable", cmp.Or(sanitize(string(b.MaxUnavailable)), "no limit"),
		"domain", cmp.Or(sanitize(b.Domain), "none"),
		"min healthy", (time.Duration(b.MinHealthySeconds) * time.Second).String(),
	}
}

func (a *app) printBudgetStatus(w io.Writer, s api.BudgetStatus) {
	use := api.Count(len(s.Unavailable), "node")
	if s.Limit > 0 {
		use = fmt.Sprintf("%d of %s allowed", len(s.Unavailable), api.Count(s.Limit, "node"))
	}
	a.printFields(w, append(budgetFields(s.Budget), "unavailable", use)...)
	if len(s.Unavailable) > 0 {
		var rows [][]string
		for _, n := range s.Unavailable {
			rows = append(rows, []string{sanitize(n.Node), orDash(n.Domain), sanitize(n.Reason)})
		}
		fmt.Fprintln(w)
		printTable(w, []string{"NODE", "DOMAIN", "REASON"}, rows)
	}
	if len(s.Modules) > 0 {
		var rows [][]string
		for _, m := range s.Modules {
			available := fmt.Sprint(m.Available)
			if m.Available < m.Minimum {
				available = a.colorize(red, available)
			}
			rows = append(rows, []string{sanitize(m.Module), available, fmt.Sprint(m.Minimum)})
		}
		fmt.Fprintln(w)
		printTable(w, []string{"MODULE", "AVAILABLE", "MINIMUM"}, rows)
	}
}

func (a *app) budgetSet() *cobra.Command {
	var maxUnavailable, domain, minHealthy string
	var change api.BudgetChange
	c := &cobra.Command{
		Use:   "set",
		Short: "Change the disruption budget",
		Long: `Change the settings that you name, and keep the others. A lower budget does not
interrupt changes that have started.

A percentage is rounded down, but always allows one node. With --domain, all unavailable
nodes must have the same value of that label, so muster works on one rack at a time.`,
		Example: `  muster budget set --max-unavailable 2
  muster budget set --max-unavailable 25% --domain rack
  muster budget set --domain ""   # any nodes together
  muster budget set --min-healthy 1m`,
		PreRunE: func(c *cobra.Command, _ []string) error {
			if maxUnavailable != "" {
				change.MaxUnavailable = new(module.Amount(maxUnavailable))
				if err := change.MaxUnavailable.Validate(); err != nil {
					return usagef("--max-unavailable: %v", err)
				}
			}
			if c.Flags().Changed("domain") {
				change.Domain = &domain
			}
			if minHealthy != "" {
				d, err := time.ParseDuration(minHealthy)
				if err != nil || d < 0 || d > api.MaxMinHealthy || d%time.Second != 0 {
					return usagef("--min-healthy: %q must be whole seconds from 0s to %s, such as 30s or 2m", minHealthy, formatDuration(api.MaxMinHealthy))
				}
				change.MinHealthySeconds = new(int(d / time.Second))
			}
			if change == (api.BudgetChange{}) {
				return usagef("nothing to change: use --max-unavailable, --domain or --min-healthy")
			}
			return nil
		},
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			b, err := f.SetBudget(c.Context(), change)
			if err != nil {
				return err
			}
			if domain != "" {
				a.warnAboutUnlabeledNodes(c.Context(), f, domain)
			}
			return a.printResult(b, func(w io.Writer) { a.printFields(w, budgetFields(b)...) })
		}),
	}
	c.Flags().StringVar(&maxUnavailable, "max-unavailable", "", "nodes that may be unavailable at once: a count, or a percentage such as 10%")
	c.Flags().StringVar(&domain, "domain", "", `label, such as rack, whose value all unavailable nodes must share; "" clears it`)
	c.Flags().StringVar(&minHealthy, "min-healthy", "", "how long a placement must stay healthy after a start before muster relies on it")
	allowEmpty(c, "domain")
	return c
}

// warnAboutUnlabeledNodes warns if nodes lack the budget's domain label. The budget has
// been set, so a failure to check is not the command's failure.
func (a *app) warnAboutUnlabeledNodes(ctx context.Context, f api.Fleet, label string) {
	nodes, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	if err != nil {
		return
	}
	total, unlabeled := 0, 0
	for _, n := range nodes {
		if n.State != api.NodeDecommissioned {
			if total++; n.Labels[label] == "" {
				unlabeled++
			}
		}
	}
	const effect = "a node without it is drained or rebooted only while no other is; set it with muster node label"
	switch {
	case unlabeled == total:
		a.warn(a.stderr, "no node has the label %s; %s", sanitize(label), effect)
	case unlabeled > 0:
		a.warn(a.stderr, "the label %s is missing on %d of %d nodes; %s", sanitize(label), unlabeled, total, effect)
	}
}
