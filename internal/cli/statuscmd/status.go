// Package statuscmd implements the commands that report on the fleet and the control plane: "muster
// status" and "muster doctor", including the creation of support bundles.
package statuscmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// Status returns the command "muster status".
func Status(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Summarize the fleet and list what needs attention",
		Long: `Summarize the fleet and list what needs a person, each item with the command to run
next. Modules that should run and have no available placement come first. Then come, by
urgency: degraded pools, missing disks, modules below their minimum, disconnected nodes
with what they took down, failed applies and setups, rollouts that do not advance, and
machines that await approval. The table shows every module that is down, and ten items
of each other kind, with one item for each cause. The other output formats have them all,
and mark a consequence with caused_by.

The exit code is 0 whenever the status could be read. A read-only key is enough.`,
		Example: `  muster status
  muster status --watch
  muster status -o json | jq -e '.attention == []'`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			s, err := f.FleetStatus(c.Context(), api.StatusFilter{All: a.Output == "wide" || a.Structured() || a.PrintsBareList()})
			if err != nil {
				return err
			}
			if a.PrintsBareList() {
				return cmdutil.List[api.AttentionItem]{
					Columns: []string{"SUBJECT", "SEVERITY", "KIND", "MESSAGE", "COMMAND"},
					Row:     func(i api.AttentionItem) []any { return []any{i.Subject, i.Severity, i.Kind, i.Message, i.Command} },
				}.Print(a, s.Attention)
			}
			return a.PrintResult(s, func(w io.Writer) { printFleetStatus(c.Context(), a, w, s) })
		}),
	}
}

func printFleetStatus(ctx context.Context, a *cmdutil.App, w io.Writer, s api.FleetStatus) {
	booters := formatStateCounts(s.Booters)
	if len(s.Booters) == 0 && a.IsLimited(ctx) {
		// Booters are hidden from an operator who is limited by a selector, so a count of 0 would mislead.
		booters = ""
	}
	a.PrintFields(w, "machines", formatStateCounts(s.Machines), "nodes", formatStateCounts(s.Nodes),
		"placements", formatStateCounts(s.PlacementHealth), "booters", booters)
	printInProgress(a, w, s)
	if len(s.Attention) == 0 {
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Green, "Nothing needs attention."))
		return
	}
	items, totals := display.OnePerCause(s.Attention, s.AttentionTotals)
	total := display.Total(totals)
	fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Yellow, fmt.Sprintf("Needs attention (%d):", total)))
	for _, item := range items {
		fmt.Fprintf(w, "  %s: %s\n      %s\n", a.Colorize(cmdutil.Bold, item.Subject), display.Clean(item.Message), display.Clean(item.Command))
	}
	printOmitted(w, total-len(items))
}

// printInProgress lists the running setups, the agents' jobs and the progressing rollouts. A rollout that is
// not advancing is listed under "Needs attention" instead.
func printInProgress(a *cmdutil.App, w io.Writer, s api.FleetStatus) {
	total := s.InstallTotal + s.JobTotal + s.RolloutTotals[string(api.RolloutProgressing)]
	if total == 0 {
		return
	}
	fmt.Fprintf(w, "\nIn progress (%d):\n", total)
	printed := len(s.Installs) + len(s.Jobs)
	for _, i := range s.Installs {
		fmt.Fprintf(w, "  setup of %s: %d%% %s\n", display.Clean(i.Name), i.Percent, display.Clean(cmp.Or(i.StepText, i.Step)))
	}
	for _, j := range s.Jobs {
		fmt.Fprintf(w, "  %s on %s: %s\n", display.Clean(string(j.Ref)), display.Clean(j.Name), display.Clean(j.Text))
	}
	for _, r := range s.Rollouts {
		if r.State == api.RolloutProgressing {
			fmt.Fprintf(w, "  %s: %s\n", display.Clean(r.Title()), strings.TrimSuffix(display.RolloutProgress(r)+"; "+display.Clean(r.Reason), "; "))
			printed++
		}
	}
	printOmitted(w, total-printed)
}

func printOmitted(w io.Writer, n int) {
	if n > 0 {
		fmt.Fprintf(w, "  and %d more; use -o wide to list them all\n", n)
	}
}

// formatStateCounts returns text such as "3 (1 drained, 2 in_service)".
func formatStateCounts(counts map[string]int) string {
	var parts []string
	for _, state := range slices.Sorted(maps.Keys(counts)) {
		parts = append(parts, fmt.Sprintf("%d %s", counts[state], display.Clean(state)))
	}
	total := display.Total(counts)
	if total == 0 {
		return "0"
	}
	return fmt.Sprintf("%d (%s)", total, strings.Join(parts, ", "))
}
