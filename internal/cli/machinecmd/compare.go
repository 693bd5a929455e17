package machinecmd

import (
	"cmp"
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

func machineCompare(a *cmdutil.App) *cobra.Command {
	var all bool
	c := &cobra.Command{
		Use:   "compare [MACHINE]",
		Short: "Find the machines that differ from others of their model",
		Long: `Compare machines of the same model: processors, memory, GPUs, cards and their PCIe
links, link speeds, disks, firmware versions and BIOS settings. Machines that await
approval are included. The usual value is the one that most nodes have.

Without MACHINE, the command lists every model and its differences. With MACHINE, it
lists what differs on that machine, and what could not be checked.`,
		Example: `  muster machine compare
  muster machine compare r2-n07
  muster machine compare r2-n07 --all`,
		Annotations: trait.Set(trait.ReadOnly | trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if len(args) == 0 && all {
				return cmdutil.Usagef("--all requires MACHINE")
			}
			if len(args) == 0 {
				return cmdutil.Show(a, printModelComparisons)(f.CompareModels(c.Context()))
			}
			id, err := findNodeOrMachine(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			m, err := f.CompareMachine(c.Context(), id)
			if err != nil {
				return err
			}
			return a.PrintResult(m, func(w io.Writer) { printMachineComparison(a, w, m, all) })
		}),
	}
	c.Flags().BoolVar(&all, "all", false, "show every property of the machine, including all its BIOS settings")
	c.SuggestFor = []string{"diff"}
	return c
}

func printModelComparisons(a *cmdutil.App, w io.Writer, models []api.ModelComparison) {
	cmdutil.List[api.ModelComparison]{
		Columns: []string{"MODEL", "NODES", "WAITING", "RESULT", "NOT REPORTED"},
		Row: func(m api.ModelComparison) []any {
			return []any{cmp.Or(m.Model, "(unknown)"), m.Nodes, m.Waiting, display.ModelVerdict(m), display.Unread(m)}
		},
		Empty: "no machine has reported its hardware",
	}.PrintTable(a, w, models)
	if slices.ContainsFunc(models, func(m api.ModelComparison) bool { return m.Model == "" }) {
		fmt.Fprintln(w, "(unknown) counts the machines that could not be compared; name one to see why")
	}
	for _, m := range models {
		if len(m.Differences) > 0 {
			fmt.Fprintf(w, "\n%s:\n", display.Clean(cmp.Or(m.Model, "(unknown)")))
		}
		for _, d := range m.Differences {
			line := d.Message
			if d.MachineTotal > 1 {
				line += ": " + display.DifferingMachines(d)
			}
			if d.Verdict == api.ComparedAccepted {
				line += " (acknowledged)"
			}
			fmt.Fprintf(w, "  %s\n", display.Clean(line))
		}
		if more := m.DifferenceTotal - len(m.Differences); more > 0 {
			fmt.Fprintf(w, "  and %d more\n", more)
		}
	}
}

// printMachineComparison prints how a machine compares with others of its model. Unless showAll is true,
// the table has only the properties that display.IsNotable selects, such as those that differ.
func printMachineComparison(a *cmdutil.App, w io.Writer, m api.MachineComparison, showAll bool) {
	var rows [][]any
	counts := map[api.ComparisonVerdict]int{}
	for _, p := range m.Properties {
		counts[p.Verdict]++
		if !showAll && !display.IsNotable(m, p) {
			continue
		}
		var verdict any = p.Verdict
		if p.Verdict == api.ComparedDiffers {
			verdict = a.Colorize(cmdutil.Yellow, string(p.Verdict))
		}
		rows = append(rows, []any{p.Property, p.Value, display.UsualValue(p), verdict, display.ComparisonNote(p)})
	}
	var summary []string
	for _, v := range slices.Sorted(maps.Keys(counts)) {
		summary = append(summary, fmt.Sprint(counts[v], " ", v))
	}
	a.PrintFields(w, "machine", m.Name, "model", m.Model, "compared with", api.Count(m.Peers, "machine"),
		"properties", strings.Join(summary, ", "))
	a.PrintList(w, []string{"PROPERTY", "VALUE", "USUAL", "VERDICT", "NOTE"}, rows)
	if m.Unchecked != "" {
		a.Warn(w, "the machine is unchecked: %s", m.Unchecked)
	}
}
