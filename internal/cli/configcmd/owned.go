package configcmd

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// Owned returns the command "muster machine config owned".
func Owned(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "owned MACHINE",
		Short: "List the resources that a node's agent manages",
		Long: `List the resources that a node's agent manages, as last reported: those it created,
adopted or found already matching. The agent changes nothing else on the machine.`,
		Example:     `  muster machine config owned 8CX2P53`,
		Annotations: trait.Set(trait.Watchable),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			o, err := f.NodeOwned(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.PrintResult(o, func(w io.Writer) {
				defer WarnHeld(a, n)
				cmdutil.List[resource.Owned]{
					Columns: []string{"RESOURCE", "ORIGIN", "SINCE", "ON REMOVAL", "ORIGINAL"},
					Wide:    []string{"GENERATION"},
					Row: func(x resource.Owned) []any {
						if x.Local { // Applied from a local file, so no declaration can remove it.
							return []any{x.Ref, x.OriginText(), x.Since, "stay", x.Original, "local"}
						}
						return []any{x.Ref, x.OriginText(), x.Since, x.Removal(), x.Original, x.Generation}
					},
					Empty: "the agent on " + display.Clean(n.Name()) + " manages no resources",
				}.PrintTable(a, w, o.Owned)
			})
		}),
	}
}

// completeOwnedResources completes the resources that the agent manages on the node
// given as the first argument.
func completeOwnedResources(ctx context.Context, f cmdutil.Fleet, req cmdutil.CompletionRequest) ([]string, error) {
	if len(req.Args) == 0 { // With --selector there is no single node.
		return nil, nil
	}
	n, err := find.Node(ctx, f, req.Args[0])
	if err != nil {
		return nil, err
	}
	o, err := f.NodeOwned(ctx, n.ID)
	return cmdutil.Candidates(o.Owned, func(x resource.Owned) (string, string) { return string(x.Ref), x.OriginText() }), err
}
