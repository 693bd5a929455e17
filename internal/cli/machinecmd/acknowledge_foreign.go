package machinecmd

import (
	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
)

func machineAcknowledgeForeign(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "acknowledge-foreign MACHINE...",
		Short: "Accept the loss of workloads that muster does not manage",
		Long: `Acknowledge that the virtual machines and containers that run on a node and are not
managed by muster may be lost. A factory reset is refused until you do. Workloads that
appear later need a new acknowledgment.`,
		Example: `  muster machine acknowledge-foreign 8CX2P53`,
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			d, err := f.AcknowledgeForeign(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.PrintResultf(d, "%s on %s acknowledged", api.Count(len(d.Foreign), "foreign workload"), d.Title())
		}),
	}
}
