// Package machinecmd implements "muster machine", the commands for servers from approval to removal.
package machinecmd

import (
	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/powercmd"
)

// Machine returns the command "muster machine".
func Machine(a *cmdutil.App) *cobra.Command {
	node := func(c *cobra.Command) *cobra.Command { return a.Complete(c, cmdutil.CompleteNodes, "MACHINE") }
	each := func(r find.Record, c *cobra.Command, own ...string) *cobra.Command {
		return a.WithTargets(c, "MACHINE", r.Finder(), own...)
	}
	nodes := func(c *cobra.Command) *cobra.Command { return node(each(find.Nodes, c)) }
	// These commands are for nodes that have left, which no selector matches.
	formerNodes := func(c *cobra.Command) *cobra.Command {
		return node(a.WithTargets(c, "MACHINE", cmdutil.Finder{ByName: find.Nodes.Finder().ByName}))
	}
	config := cmdutil.Group("config", "Set a node's own resources, and see how they were applied", "",
		nodes(configcmd.Declare(a)), node(configcmd.Declaration(a)), nodes(configcmd.Report(a)), node(configcmd.Owned(a)), nodes(configcmd.Resolve(a)))
	credential := cmdutil.Group("credential", "Manage a node's keys, tickets and accounts at providers", "",
		nodes(credentialGrant(a)), node(credentialLs(a)), nodes(credentialRevoke(a)), nodes(credentialRekey(a)), credentialTicket(a))
	c := cmdutil.Group("machine", "Approve, inspect, maintain and remove servers", machineLong)
	c.SuggestFor = []string{"node", "nodes", "registration", "server", "host"}
	return cmdutil.AddSections(c,
		cmdutil.NewSection("Inspection", machineLs(a), machineShow(a), machineExplain(a), machineHistory(a), machineLogs(a),
			machineConditions(a),
			machineInventory(a), machineCompare(a), node(machineSoftware(a)), node(machineSSH(a)), powercmd.Console(a)),
		cmdutil.NewSection("Approval", machineImport(a), machineApprove(a), each(find.Registrations, machineCancelSetup(a)),
			machineIdentity(a),
			each(find.Registrations, machineAcceptDifference(a))),
		cmdutil.NewSection("Configuration", node(machineLabel(a)), each(find.Views, machineSet(a), "name"), config, credential, powercmd.BMC(a)),
		cmdutil.NewSection("Maintenance", nodes(machineCordon(a)), nodes(machineDrain(a)), nodes(machineUncordon(a)),
			each(find.Registrations, machineAcknowledge(a)),
			node(machineReboot(a)), node(machinePatch(a)), machineBurnIn(a), powercmd.Power(a)),
		cmdutil.NewSection("Removal", nodes(machineRemove(a)), nodes(machineRetire(a)), nodes(machineExpunge(a)),
			formerNodes(machineFence(a)), formerNodes(machineErase(a)), each(find.Registrations, machineDisable(a)),
			each(find.Registrations, machineFactoryReset(a)), nodes(machineAcknowledgeForeign(a)),
			each(find.RegistrationsOrDeleted, machineReadmit(a)), machineForget(a)))
}

const machineLong = `A machine is one server, from its first request to boot until its removal. Once it is
approved and set up, it is a node of the fleet. Name it by its hostname, serial number, MAC
address, IP address, UUID or ID. A name that fits two nodes is refused; a full ID never is.

Most commands that change a machine accept several, or a selector such as -l rack=r1; see
"muster help selectors". They show the impact on all of them together. With a selector, they
ask you to type the number of matches. A failure on one machine does not stop the others,
except with --wait and in "muster machine config set".`
