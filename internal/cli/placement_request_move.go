package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func (a *app) placementMove() *cobra.Command {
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
		RunE: withResolved(a, findPlacement, func(c *cobra.Command, f fleet, d api.PlacementDetail) error {
			d, err := f.MovePlacement(c.Context(), d.ID, req)
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) {
				if req.Cancel {
					fmt.Fprintf(w, "%s no longer has to move\n", sanitize(d.Name))
					return
				}
				fmt.Fprintf(w, "requested the move of %s\n", sanitize(d.Name))
				fmt.Fprintf(a.stderr, "progress: muster explain placement %s\n", d.ID)
			})
		}),
	}
	c.Flags().BoolVar(&req.Cancel, "cancel", false, "withdraw the request, unless the replica has already left")
	return c
}
