package machinecmd

import (
	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
)

func nodeLogs(a *cmdutil.App) *cobra.Command {
	var o cmdutil.LogOptions
	c := &cobra.Command{
		Use:   "logs NODE",
		Short: "Show or follow a node's logs",
		Long:  "Show a node's systemd journal, or the log of one unit or container.\n\n" + cmdutil.LogHelp,
		Example: `  muster node logs 8CX2P53
  muster node logs 8CX2P53 --unit muster-host --since 1h
  muster node logs 8CX2P53 --container cache --follow`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			return a.StreamLogs(c, f.NodeLogs, n.ID, o)
		}),
	}
	c.Flags().StringVarP(&o.Query.Unit, "unit", "u", "", "show only this systemd unit")
	c.Flags().StringVar(&o.Query.Container, "container", "", "show this container's log instead of the journal")
	cmdutil.AddLogFlags(c, &o)
	cmdutil.FlagExcludes(c, "unit", "container")
	return c
}
