package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

func machineIdentity(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("identity", "Resolve conflicts between the identities of machines", identityLong(), identityLs(a),
		identityResolution(a, lifecycle.Accept, "accept", "this is the known machine, with changed hardware"),
		identityResolution(a, lifecycle.Separate, "separate", "this is a different machine, which gets its own UUID"),
		identityResolution(a, lifecycle.MoveNIC, "move-nic", "the NIC has moved to this machine"),
		sharedCmd(a))
	return a.Complete(c, completeConflicts, "MACHINE")
}

// identityLong builds the help text from the table of identity conflict cases that the
// server enforces.
func identityLong() string {
	b := new(strings.Builder)
	b.WriteString(`A machine is identified by its registration. If a new machine's evidence (UUID,
serial number, MAC addresses, disks) partly matches a known machine, it stays in
conflict without a registration, and the known machine is not changed. These are the
conflict cases and the commands that resolve them, most likely first:

`)
	for _, c := range inventory.Cases {
		fmt.Fprintf(b, "  %-15s %s\n  %-15s   -> %s\n", c.Case, c.Description, "", strings.Join(c.Verbs, ", "))
	}
	b.WriteString(`
Here "forget" stands for "muster machine forget --conflict". An unresolved conflict is
deleted once the machine has not been seen for a day.`)
	return b.String()
}

func identityLs(a *cmdutil.App) *cobra.Command {
	var filter api.MachineFilter
	c := &cobra.Command{
		Use:     "ls",
		Short:   "List identity records, with the actions that resolve a conflict",
		Example: "  muster machine identity ls --state conflict",
		RunE: cmdutil.List[api.Machine]{
			Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]api.Machine, error) {
				return api.All(ctx, f.Machines, filter)
			},
			Columns: []string{"SERIAL", "ID", "STATE", "MAC", "CASE", "ACTIONS", "SEEN"},
			Wide:    []string{"UUID"},
			Row: func(m api.Machine) []any {
				return []any{m.Serial, api.ShortID(m.ID), display.State(m.State), cmp.Or(m.BootMAC, cmp.Or(m.MACs...)),
					m.Case, strings.Join(m.Actions, ", "), m.LastSeen, m.UUID}
			},
			Name:  func(m api.Machine) string { return m.ID },
			Empty: "no machines found",
		}.Run(a),
	}
	cmdutil.ChoiceVar(c, &filter.State, "state", "", "filter by state", api.MachineStates...)
	return c
}

// identityResolution returns a command that resolves an identity conflict with the lifecycle event e.
// helpText is help text that says what the operator asserts by running the command.
func identityResolution(a *cmdutil.App, e api.Event, name, helpText string) *cobra.Command {
	return &cobra.Command{
		Use:     name + " MACHINE",
		Short:   "Resolve an identity conflict: " + helpText,
		Example: "  muster machine identity " + name + " 52:54:00:77:00:66",
		RunE: cmdutil.WithResolved(a, find.Conflicts.ID, func(c *cobra.Command, f cmdutil.Fleet, id string) error {
			m, err := f.TransitionMachine(c.Context(), id, e)
			if err != nil {
				return err
			}
			return printResolution(a, m)
		}),
	}
}

func printResolution(a *cmdutil.App, m api.Machine) error {
	return a.PrintResultf(m, "%s: %s", m.ID, cmp.Or(m.Reason, "done"))
}

// completeConflicts offers machines for shell completion. For a command that resolves an identity
// conflict, it offers only the machines that list that command among their possible actions.
func completeConflicts(ctx context.Context, f cmdutil.Fleet, request cmdutil.CompletionRequest) ([]string, error) {
	ms, err := api.All(ctx, f.Machines, api.MachineFilter{})
	var words []string
	for _, m := range ms {
		if request.AllowedStates(lifecycle.Machines) != nil && !slices.Contains(m.Actions, request.Verb) {
			continue
		}
		words = append(words, m.ID+"\t"+display.Clean(strings.TrimSpace(m.Serial+" "+string(m.State)+" "+m.Case)))
		words = append(words, cmdutil.AliasCandidates(api.ShortID(m.ID), m.Serial, m.BootMAC)...)
	}
	return words, err
}
