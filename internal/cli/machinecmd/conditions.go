package machinecmd

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/display"
)

func machineConditions(a *cmdutil.App) *cobra.Command {
	var filter api.ConditionFilter
	c := &cobra.Command{
		Use:   "conditions [MACHINE]",
		Short: "List the faults in machines' hardware",
		Long: `List the faults that muster has found in disks and memory, through BMCs, by comparing
inventories, in burn-ins, and at the first boot of a cloud image. For one machine, it also
shows each remedy, and what was not checked.

A node with an unacknowledged critical condition gets no new placements. What runs on it
stays: muster never drains or expunges a machine by itself.`,
		Example: `  muster machine conditions
  muster machine conditions --severity critical
  muster machine conditions web1`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if len(args) == 0 {
				all, err := api.All(c.Context(), f.Conditions, filter)
				if err != nil {
					return err
				}
				return printFleetConditions(a, all)
			}
			if filter != (api.ConditionFilter{}) {
				return cmdutil.Usagef("--source and --severity filter the list of all machines; omit them or the machine")
			}
			uuid, err := find.Conditions.ID(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			m, err := f.MachineConditions(c.Context(), uuid)
			if err != nil {
				return err
			}
			if a.PrintsBareList() {
				var all []api.MachineCondition
				for _, found := range m.Conditions {
					all = append(all, api.MachineCondition{ServerUUID: uuid, Machine: args[0], Condition: found})
				}
				return printFleetConditions(a, all)
			}
			return a.PrintResult(m, func(w io.Writer) { printMachineConditions(a, w, m) })
		}),
	}
	cmdutil.ChoiceVar(c, &filter.Source, "source", "", "filter by source", api.ConditionSources...)
	cmdutil.ChoiceVar(c, &filter.Severity, "severity", "", "filter by severity", api.ConditionSeverities...)
	return c
}

func printFleetConditions(a *cmdutil.App, all []api.MachineCondition) error {
	slices.SortStableFunc(all,
		func(x, y api.MachineCondition) int { return condition.ByUrgency(x.Condition, y.Condition) })
	return cmdutil.List[api.MachineCondition]{
		Columns: []string{"MACHINE", "SOURCE", "SEVERITY", "SINCE", "MESSAGE"},
		Wide:    []string{"CONDITION", "OBSERVED", "REMEDY"},
		Row: func(c api.MachineCondition) []any {
			return []any{c.Machine, c.Source, display.Condition(c.Condition), c.Since, c.Message,
				c.Name(), c.ObservedAt, c.Remedy}
		},
		Name:  func(c api.MachineCondition) string { return c.ServerUUID },
		Empty: "No conditions. To see what was not checked, name a machine.",
	}.Print(a, all)
}

func printMachineConditions(a *cmdutil.App, w io.Writer, m api.MachineConditions) {
	for _, c := range m.Conditions {
		ends := "when it is no longer observed"
		if c.OneTime {
			ends = "when it is acknowledged"
		} else if c.Held { // the last check did not find the fault, but it is likely to return
			ends = "when it has stayed away for a while"
		}
		acknowledged := ""
		if ack := c.Acknowledged; ack != nil {
			acknowledged = strings.TrimSuffix(a.RelativeTime(&ack.At)+" by "+ack.By+": "+ack.Reason, ": ")
		}
		a.PrintFields(w, "condition", c.Name(), "severity", display.State(c.Severity), "message", c.Message,
			"remedy", c.Remedy, "since", c.Since, "observed", c.ObservedAt, "ends", ends, "acknowledged", acknowledged)
		fmt.Fprintln(w)
	}
	a.PrintTable(w, []string{"SOURCE", "CHECKED", "RESULT"}, cmdutil.Rows(m.Checks, func(c api.ConditionCheck) []any {
		return []any{c.Source, c.CheckedAt, display.ConditionCheck(c, m.Conditions)}
	}))
}

// printConditionSummary prints a line for each of a machine's conditions.
func printConditionSummary(a *cmdutil.App, w io.Writer, all []api.Condition) {
	a.PrintSection(w, []string{"CONDITION", "SEVERITY", "SINCE", "MESSAGE"},
		cmdutil.Rows(all, func(c api.Condition) []any {
			return []any{c.Name(), display.Condition(c), c.Since, c.Message}
		}))
}
