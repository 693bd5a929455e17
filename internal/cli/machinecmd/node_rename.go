package machinecmd

import (
	"context"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
)

func nodeRename(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rename NODE NAME",
		Short: "Change a node's name",
		Long: `Change the name by which muster knows a node. No other node, running setup or
imported machine may have it. Modules that use the variable node.hostname get the new
name, which may restart their placements. Pins refer to a node's ID, and stay valid.

The machine's own hostname is not changed; if you change that later, "muster status"
shows it, and this command accepts it. Giving the current name dismisses it.`,
		Example:     `  muster node rename debian-8cx2p53 web2`,
		Annotations: trait.Set(trait.Disruptive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			old, err := find.Node(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			r := api.RenameRequest{Hostname: args[1]}
			change := cmdutil.Change{Action: "rename node " + old.Title() + " to " + r.Hostname,
				WhatIf: &api.WhatIf{Nodes: []string{old.ID}, Hostname: r.Hostname}}
			n, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Node, error) {
				return f.RenameNode(ctx, old.ID, r)
			})
			if err != nil {
				return err
			}
			return a.PrintResultf(n, "%s (%s): renamed to %s", n.ID, cmdutil.NodeName(old), cmdutil.NodeName(n))
		}),
	}
}
