// Package machinecmd implements the commands for servers, from approval to removal: machine,
// registration, node, explain and layout.
package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/powercmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Machine returns the command "muster machine".
func Machine(a *cmdutil.App) *cobra.Command {
	nodes := func(c *cobra.Command) *cobra.Command { return a.WithSelector(c, "NODE", nodeTargets) }
	registered := func(c *cobra.Command) *cobra.Command { return a.WithSelector(c, "MACHINE", find.RegistrationTargets) }
	hardware := func(c *cobra.Command) *cobra.Command { return a.Complete(c, completeHardware, "MACHINE") }
	config := cmdutil.Group("config", "Set a node's own resources, and see how they were applied", "",
		nodes(configcmd.Declare(a)), configcmd.Declaration(a), nodes(configcmd.Report(a)), configcmd.Owned(a), nodes(configcmd.Resolve(a)))
	credential := cmdutil.Group("credential", "Manage a node's keys, tickets and accounts at providers", "",
		nodes(nodeGrant(a)), nodeGrants(a), nodes(nodeRevoke(a)), nodes(nodeRekey(a)), nodeTicket(a))
	identity := cmdutil.Group("identity", "Resolve conflicts between the identities of machines", identityLong(),
		machineTransitionCmd(a, "accept", "Resolve an identity conflict: this is the known machine, with changed hardware",
			"  muster machine identity accept 52:54:00:77:00:66", 0),
		machineTransitionCmd(a, "separate", "Resolve an identity conflict: this is a different machine, which gets its own UUID",
			"  muster machine identity separate 52:54:00:77:00:66", 0),
		machineTransitionCmd(a, "move-nic", "Resolve an identity conflict: the NIC has moved to this machine",
			"  muster machine identity move-nic 52:54:00:77:00:66", 0),
		sharedCmd(a))
	forget := machineTransitionCmd(a, "forget", "Delete a conflicting machine's entry until it registers again",
		"  muster machine forget 52:54:00:77:00:66", trait.Destructive|trait.Removal)
	return cmdutil.AddSections(cmdutil.Group("machine", "Approve, inspect, maintain and remove servers", machineLong),
		cmdutil.NewSection("Inspection", machineLs(a), hardware(machineShow(a)), machineExplain(a), registrationHistory(a), nodeLogs(a),
			nodeInventory(a), powercmd.Console(a)),
		cmdutil.NewSection("Approval", machineImport(a), machineApprove(a),
			registered(registrationCancelSetup(a)), hardware(identity)),
		cmdutil.NewSection("Configuration", nodeLabel(a), hardware(machineNote(a)), powercmd.Ownership(a), config, credential, powercmd.BMC(a)),
		cmdutil.NewSection("Maintenance", nodes(nodeCordon(a)), nodes(nodeDrain(a)), nodes(nodeUncordon(a)), nodeReboot(a), powercmd.Power(a)),
		cmdutil.NewSection("Removal", nodes(nodeRemove(a)), nodes(nodeRetire(a)), nodes(nodeExpunge(a)), nodeFence(a), nodeErase(a),
			registered(registrationDisable(a)), registered(registrationFactoryReset(a)), nodes(nodeAcknowledge(a)),
			a.WithSelector(registrationReadmit(a), "UUID", find.RegistrationTargets), hardware(forget), hardware(machineRmExpected(a))))
}

const machineLong = `A machine is one server, from its first request to boot until its removal. Once it is
approved and set up, it is a node of the fleet. Name it by its hostname, serial number, MAC
address, UUID or node ID.

Commands that change a machine accept --selector instead, for example --selector
rack=r1,model="PowerEdge R640"; see "muster help selectors". The command lists the matches,
shows its impact on all of them together, and asks you to type their count. A failure on
one does not stop the others, except with --wait and in "muster machine config set".`

// identityLong builds the help text from the table of identity conflict cases that the
// server enforces.
func identityLong() string {
	b := new(strings.Builder)
	b.WriteString(`A machine is identified by its registration. If a new machine's evidence (UUID,
serial number, MAC addresses, disks) partly matches a known machine, it is held in
conflict without a registration, and the known machine is not changed. These are the
conflict cases and the commands that resolve them, most likely first:

`)
	for _, c := range inventory.Cases {
		fmt.Fprintf(b, "  %-15s %s\n  %-15s   -> %s\n", c.Case, c.Description, "", strings.Join(c.Verbs, ", "))
	}
	b.WriteString(`
MACHINE is a machine ID, an ID prefix, a UUID, a serial number or a MAC address. An
unresolved conflict is deleted once the machine has not been seen for a day.`)
	return b.String()
}

const listMachinesHint = "list known and conflicting machines: muster machine ls"

// findMachine resolves ref to a machine. Approved machines take precedence over those that
// claim their identity.
func findMachine(ctx context.Context, f api.Fleet, ref string) (api.Machine, error) {
	return findPreferredMachine(ctx, f, ref, func(m api.Machine) bool { return m.KeyID != "" })
}

// findConflictingMachine is like findMachine, for the commands that resolve a conflict.
func findConflictingMachine(ctx context.Context, f api.Fleet, ref string) (api.Machine, error) {
	return findPreferredMachine(ctx, f, ref, isConflicting)
}

func isConflicting(m api.Machine) bool { return m.State == api.MachineConflict }

func findPreferredMachine(ctx context.Context, f api.Fleet, ref string, preferred func(api.Machine) bool) (api.Machine, error) {
	ms, err := api.All(ctx, f.Machines, api.MachineFilter{})
	if err != nil {
		return api.Machine{}, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	mac, _ := api.ParseMAC(ref)
	uuid, _ := api.ParseUUID(ref)
	var found []api.Machine
	for _, m := range ms {
		if m.ID == low { // another machine can report this ID as its serial number or UUID
			return f.Machine(ctx, m.ID)
		}
		if len(low) >= api.MinIDPrefix && strings.HasPrefix(m.ID, low) || uuid != "" && api.SameUUID(m.UUID, uuid) || len(low) >= api.MinIDPrefix && strings.HasPrefix(m.UUID, low) ||
			low != "" && strings.ToLower(m.Serial) == low || mac != "" && (m.BootMAC == mac || slices.Contains(m.MACs, mac)) {
			found = append(found, m)
		}
	}
	found = find.Prefer(find.Prefer(found, preferred), isConflicting)
	switch len(found) {
	case 1:
		return f.Machine(ctx, found[0].ID)
	case 0:
		return api.Machine{}, cmdutil.WithHint(
			api.Problemf(api.CodeNotFound, "no machine has the ID, UUID, serial number or MAC address %q", ref),
			listMachinesHint,
		)
	}
	var ids []string
	for _, m := range found {
		ids = append(ids, m.ID)
	}
	return api.Machine{}, cmdutil.Usagef("%q matches %d machines: %s", ref, len(found), strings.Join(ids, ", "))
}

func machineLs(a *cmdutil.App) *cobra.Command {
	var state api.MachineState
	var unadopted bool
	var filter api.MachineViewFilter
	c := &cobra.Command{
		Use:   "ls",
		Short: "List all servers with their status, image and connection",
		Long: `List every server that muster knows, one per row, whether it has only asked to boot,
was imported, awaits approval or is a node. STATUS is the state of its node, or, if it
is not in the fleet, of its registration or boot record. IMAGE is the image that it is
assigned to boot.

--state lists identity records instead, with the actions that resolve a conflict.
--state expected lists all imported machines, including those that have registered.`,
		Example: `  muster machine ls
  muster machine ls -o wide --watch
  muster machine ls --status awaiting_setup
  muster machine ls --selector rack=r1 --needs-attention
  muster machine ls --search 52:54:00
  muster machine ls --state conflict
  muster machine ls --state expected
  muster machine ls --unadopted`,
		PreRunE: func(*cobra.Command, []string) error {
			if (unadopted || state != "") && filter != (api.MachineViewFilter{}) {
				return cmdutil.Usagef("--search, --status, --selector and --needs-attention cannot be used with --state or --unadopted")
			}
			return nil
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if unadopted {
				ms, err := api.All(c.Context(), f.UnadoptedMachines, api.UnadoptedMachineFilter{})
				if err != nil {
					return err
				}
				return printUnadoptedMachines(a, ms)
			}
			if state == stateExpected {
				xs, err := api.All(c.Context(), f.ExpectedMachines, api.ExpectedMachineFilter{})
				if err != nil {
					return err
				}
				return printExpected(a, xs, machineTitles(c.Context(), a, f))
			}
			if state == "" {
				views, err := find.MachineViews(c.Context(), f, filter)
				if err != nil {
					return err
				}
				return printMachineViews(a, views)
			}
			ms, err := api.All(c.Context(), f.Machines, api.MachineFilter{State: state})
			if err != nil {
				return err
			}
			return printMachines(a, ms)
		}),
	}
	cmdutil.ChoiceVar(c, &state, "state", "", "list the identity records in this state", append(slices.Clone(api.MachineStates), stateExpected)...)
	c.Flags().StringVar(&filter.Search, "search", "", "list the servers that have this text in their name, serial number, UUID, MAC address or address")
	cmdutil.ChoiceVar(c, &filter.Status, "status", "", "list the servers with this status", api.MachineStatuses...)
	c.Flags().StringVar(&filter.Selector, "selector", "", "filter "+cmdutil.SelectorExample)
	c.Flags().BoolVar(&filter.NeedsAttention, "needs-attention", false, "list the servers that muster status reports")
	c.Flags().BoolVar(&unadopted, "unadopted", false, "list known machines that are not in the fleet, with vendor, part and serial number")
	cmdutil.FlagExcludes(c, "unadopted", "state")
	return c
}

// stateExpected is the state shown for an imported machine that has not registered.
const stateExpected api.MachineState = "expected"

func printMachines(a *cmdutil.App, ms []api.Machine) error {
	return cmdutil.List[api.Machine]{
		Columns: []string{"MACHINE", "STATE", "UUID", "SERIAL", "MAC", "CASE", "ACTIONS", "SEEN"},
		Row: func(m api.Machine) []any {
			return []any{m.ID, display.State(m.State), cmdutil.Plain(m.UUID), m.Serial, cmp.Or(m.BootMAC, strings.Join(m.MACs, " ")),
				m.Case, strings.Join(m.Actions, ", "), m.LastSeen}
		},
		Empty: "no machines found",
	}.Print(a, ms)
}

func machineShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show MACHINE",
		Short: "Show a server's registration, boot record, node, image and connection",
		Long: `Show everything that is known about a server: its hardware, registration, boot records,
image, node and agent connection. For a machine in conflict, shows the reason and the
commands that resolve it. For an imported machine that has not registered, shows the
imported data.`,
		Example: `  muster machine show web1
  muster machine show 52:54:00:77:00:66
  muster machine show 019add0c`,
		RunE: cmdutil.WithResolved(a, findMachineView, func(c *cobra.Command, f cmdutil.Fleet, v api.MachineDetail) error {
			return a.PrintResult(v, func(w io.Writer) { printMachineView(a, w, v, describeLastPower(c.Context(), a, f, v.PowerID())) })
		}),
	}
}

func machineTransitionCmd(a *cmdutil.App, verb, shortHelp, example string, traits trait.Traits) *cobra.Command {
	e := cmdutil.EventForVerb(lifecycle.Machines, verb)
	return &cobra.Command{
		Use:         verb + " MACHINE",
		Short:       shortHelp,
		Example:     example,
		Annotations: trait.Set(traits),
		RunE: cmdutil.WithResolved(a, findConflictingMachine, func(c *cobra.Command, f cmdutil.Fleet, m api.Machine) error {
			change := cmdutil.Change{Action: verb + " machine " + cmp.Or(m.Serial, m.ID)}
			m, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Machine, error) {
				return f.TransitionMachine(ctx, m.ID, e)
			})
			if err != nil {
				return err
			}
			return a.PrintResultf(m, "%s: %s", m.ID, cmp.Or(m.Reason, "done"))
		}),
	}
}

func printUnadoptedMachines(a *cmdutil.App, ms []api.UnadoptedMachine) error {
	return cmdutil.List[api.UnadoptedMachine]{
		Columns: []string{"VENDOR", "PART", "SERIAL", "UUID", "STATE", "SEEN", "NEXT"},
		Row: func(m api.UnadoptedMachine) []any {
			return []any{m.Vendor, m.Part, m.Serial, m.ServerUUID, m.State, m.LastSeen, m.Next}
		},
		Empty: "no unadopted machines found",
	}.Print(a, ms)
}

// completeHardware completes the machines whose identity conflict the command can
// resolve.
func completeHardware(ctx context.Context, f cmdutil.Fleet, now cmdutil.CompletionRequest) ([]string, error) {
	ms, err := api.All(ctx, f.Machines, api.MachineFilter{})
	var words []string
	for _, m := range ms {
		if now.AllowedStates(lifecycle.Machines) != nil && !slices.Contains(m.Actions, now.Verb) {
			continue
		}
		words = append(words, m.ID+"\t"+display.Clean(strings.TrimSpace(m.Serial+" "+string(m.State)+" "+m.Case)))
		words = append(words, cmdutil.AliasCandidates(api.ShortID(m.ID), m.Serial, m.BootMAC)...)
	}
	return words, err
}
