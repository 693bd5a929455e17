// Package machinecmd implements "muster machine", the commands for servers from approval to removal.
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
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/powercmd"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Machine returns the command "muster machine".
func Machine(a *cmdutil.App) *cobra.Command {
	node := func(c *cobra.Command) *cobra.Command { return a.Complete(c, cmdutil.CompleteNodes, "MACHINE") }
	nodes := func(c *cobra.Command) *cobra.Command { return node(a.WithSelector(c, "MACHINE", nodeTargets)) }
	registered := func(c *cobra.Command) *cobra.Command { return a.WithSelector(c, "MACHINE", find.RegistrationTargets) }
	hardware := func(c *cobra.Command) *cobra.Command { return a.Complete(c, completeHardware, "MACHINE") }
	config := cmdutil.Group("config", "Set a node's own resources, and see how they were applied", "",
		nodes(configcmd.Declare(a)), node(configcmd.Declaration(a)), nodes(configcmd.Report(a)), node(configcmd.Owned(a)), nodes(configcmd.Resolve(a)))
	credential := cmdutil.Group("credential", "Manage a node's keys, tickets and accounts at providers", "",
		nodes(nodeGrant(a)), node(nodeGrants(a)), nodes(nodeRevoke(a)), nodes(nodeRekey(a)), nodeTicket(a))
	identity := cmdutil.Group("identity", "Resolve conflicts between the identities of machines", identityLong(),
		machineTransitionCmd(a, "accept", "Resolve an identity conflict: this is the known machine, with changed hardware",
			"  muster machine identity accept 52:54:00:77:00:66"),
		machineTransitionCmd(a, "separate", "Resolve an identity conflict: this is a different machine, which gets its own UUID",
			"  muster machine identity separate 52:54:00:77:00:66"),
		machineTransitionCmd(a, "move-nic", "Resolve an identity conflict: the NIC has moved to this machine",
			"  muster machine identity move-nic 52:54:00:77:00:66"),
		sharedCmd(a))
	c := cmdutil.Group("machine", "Approve, inspect, maintain and remove servers", machineLong)
	c.SuggestFor = []string{"node", "nodes", "registration", "server", "host"}
	return cmdutil.AddSections(c,
		cmdutil.NewSection("Inspection", machineLs(a), machineShow(a), machineExplain(a), registrationHistory(a), machineLogs(a),
			nodeInventory(a), node(machineSSH(a)), powercmd.Console(a)),
		cmdutil.NewSection("Approval", machineImport(a), machineApprove(a),
			registered(registrationCancelSetup(a)), hardware(identity)),
		cmdutil.NewSection("Configuration", node(nodeLabel(a)), a.WithSelector(machineSet(a), "MACHINE", machineTargets, "name"),
			config, credential, powercmd.BMC(a)),
		cmdutil.NewSection("Maintenance", nodes(nodeCordon(a)), nodes(nodeDrain(a)), nodes(nodeUncordon(a)), node(nodeReboot(a)), powercmd.Power(a)),
		cmdutil.NewSection("Removal", nodes(nodeRemove(a)), nodes(nodeRetire(a)), nodes(nodeExpunge(a)), node(nodeFence(a)), node(nodeErase(a)),
			registered(registrationDisable(a)), registered(registrationFactoryReset(a)), nodes(nodeAcknowledge(a)),
			registered(registrationReadmit(a)), registered(machineForget(a))))
}

const machineLong = `A machine is one server, from its first request to boot until its removal. Once it is
approved and set up, it is a node of the fleet. Name it by its hostname, serial number, MAC
address, UUID or ID.

Most commands that change a machine accept several, or a selector such as -l rack=r1; see
"muster help selectors". They show the impact on all of them together. With a selector, they
ask you to type the number of matches. A failure on one machine does not stop the others,
except with --wait and in "muster machine config set".`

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

const listMachinesHint = "list machines with muster machine ls"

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
		if api.MatchesID(m.ID, low) || uuid != "" && api.SameUUID(m.UUID, uuid) || api.MatchesID(m.UUID, low) ||
			low != "" && strings.ToLower(m.Serial) == low || mac != "" && (m.BootMAC == mac || slices.Contains(m.MACs, mac)) {
			found = append(found, m)
		}
	}
	found = find.Prefer(find.Prefer(found, preferred), isConflicting)
	switch len(found) {
	case 1:
		return f.Machine(ctx, found[0].ID)
	case 0:
		if v, err := f.MachineView(ctx, ref); err == nil && v.MachineID != "" { // a hostname or a node's ID
			return f.Machine(ctx, v.MachineID)
		}
		return api.Machine{}, cmdutil.WithHint(
			api.Problemf(api.CodeNotFound, "no machine has the name, serial number, MAC address or ID %q", ref),
			listMachinesHint,
		)
	}
	var ids []string
	for _, m := range found {
		ids = append(ids, m.ID)
	}
	return api.Machine{}, cmdutil.Usagef("%q matches %d machines: %s", ref, len(found), strings.Join(ids, ", "))
}

func machineTransitionCmd(a *cmdutil.App, verb, shortHelp, example string) *cobra.Command {
	e := cmdutil.EventForVerb(lifecycle.Machines, verb)
	return &cobra.Command{
		Use:     verb + " MACHINE",
		Short:   shortHelp,
		Example: example,
		RunE: cmdutil.WithResolved(a, findConflictingMachine, func(c *cobra.Command, f cmdutil.Fleet, m api.Machine) error {
			return resolveConflict(a, c, f, m, e, verb+" machine ")
		}),
	}
}

// resolveConflict applies an event to a machine's identity. action precedes its name in the prompt.
func resolveConflict(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, m api.Machine, e api.Event, action string) error {
	change := cmdutil.Change{Action: action + cmp.Or(m.Serial, m.ID)}
	m, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Machine, error) {
		return f.TransitionMachine(ctx, m.ID, e)
	})
	if err != nil {
		return err
	}
	return a.PrintResultf(m, "%s: %s", m.ID, cmp.Or(m.Reason, "done"))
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
