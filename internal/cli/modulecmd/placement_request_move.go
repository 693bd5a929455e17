package modulecmd

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
)

func placementMove(a *cmdutil.App) *cobra.Command {
	var req api.MoveRequest
	c := &cobra.Command{
		Use:   "move PLACEMENT",
		Short: "Move a replica to another node",
		Long: `Ask the planner to replace a replica with one on the node that is best for its module's
spread. The move follows the module's "moves" setting and the disruption budget, like one
off a node that is being removed. A replica with data stays until the data has been copied.
The command returns at once; "muster explain placement" shows what the move waits for.`,
		Example: `  muster placement move web-3
  muster placement move web-3 --cancel`,
		RunE: cmdutil.WithResolved(a, find.Placement, func(c *cobra.Command, f cmdutil.Fleet, d api.PlacementDetail) error {
			d, err := f.MovePlacement(c.Context(), d.ID, req)
			if err != nil {
				return err
			}
			return a.PrintResult(d, func(w io.Writer) {
				if req.Cancel {
					fmt.Fprintf(w, "%s no longer has to move\n", display.Clean(d.Name))
					return
				}
				fmt.Fprintf(w, "requested the move of %s\n", display.Clean(d.Name))
				fmt.Fprintf(a.Stderr, "progress: muster explain placement %s\n", d.ID)
			})
		}),
	}
	c.Flags().BoolVar(&req.Cancel, "cancel", false, "withdraw the request, unless the replica has already left")
	return c
}
