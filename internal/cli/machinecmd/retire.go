package machinecmd

import (
	"context"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
)

func machineRetire(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "retire MACHINE...",
		Short: "Undo a node's configuration, then remove it from the fleet",
		Long: `Have a node's agent undo its configuration, then remove the node from the fleet.
Resources that the agent created are removed, services are stopped, and adopted files
and directories are restored. Packages stay installed. The final report lists the
result for each resource. The agent then deletes its identity and the node is
decommissioned. The machine can rejoin as a new node with an enrollment token.

Resources applied locally with "muster-host apply FILE" are left in place and listed in
the report.

The command takes effect once the node has no placements and its agent is connected;
until then, "muster machine show" lists it as pending. Uncordon cancels it until the agent
receives it. If the agent will never reconnect, use "muster machine expunge".

Requires confirmation of the machine's serial number.`,
		Example: `  muster machine retire 8CX2P53
  muster machine retire 8CX2P53 --yes --serial 8CX2P53`,
		Annotations: trait.Set(trait.DestroysData | trait.Async | trait.Disruptive | trait.ImpactChecked | trait.Removal),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			change := cmdutil.Change{
				Action:   "retire node " + n.Title(),
				Warning:  "the node's configuration will be undone and it will leave the fleet",
				Hardware: cmdutil.MachineIdentity(n.ServerUUID, n.Serial, n.Hostname),
			}
			change.Request = func(ctx context.Context) error { return cmdutil.ErrorOf(f.SendCommand(ctx, n.ID, api.CommandRetire)) }
			if err := a.ConfirmChange(c, change); err != nil {
				return err
			}
			return sendNodeCommand(c.Context(), a, f, n, api.CommandRetire, "will undo its configuration and leave the fleet")
		}),
	}
}
