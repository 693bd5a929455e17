package modulecmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func placementMoves(a *cmdutil.App) *cobra.Command {
	var q api.MoveFilter
	c := &cobra.Command{
		Use:     "moves",
		Aliases: []string{"migrations"},
		Short:   "List placement moves between nodes, including live migrations",
		Long: `List placement moves between nodes, oldest first. A move is in progress, done,
failed (the replacement was lost) or canceled. Each attempt to migrate a virtual
machine is a move, and also shows its state, reason, progress and error.

Moves are kept after their nodes are removed. Identify a deleted machine by its full
UUID or, if it was a node, by the hostname or UUID prefix in "muster node ls --all".`,
		Example: `  muster placement moves --node 8CX2P53
  muster placement moves --machine 4c4c4544-0043-5810-8032-b8c04f503533`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) (err error) {
			ctx := c.Context()
			if q.Node != "" {
				n, err := find.Node(ctx, f, q.Node)
				if err != nil {
					return err
				}
				q.Node = n.ID
			}
			if q.ServerUUID != "" {
				if q.ServerUUID, err = find.HistoricalUUID(ctx, f, q.ServerUUID); err != nil {
					return err
				}
			}
			vs, err := api.All(ctx, f.Moves, q)
			if err != nil {
				return err
			}
			slices.SortStableFunc(vs, func(a, b api.MoveRecord) int { return a.StartedAt.Compare(b.StartedAt) })
			return a.PrintResult(cmdutil.NonNil(vs), func(w io.Writer) { printMoves(a, w, vs, a.NodeTitler(ctx, f)) })
		}),
	}
	c.Flags().StringVar(&q.Node, "node", "", "list only moves from or to this node")
	c.Flags().StringVar(&q.ServerUUID, "machine", "", "list only moves from or to this machine, including its former nodes")
	return c
}

func printMoves(a *cmdutil.App, w io.Writer, vs []api.MoveRecord, title func(string) string) {
	if len(vs) == 0 {
		fmt.Fprintln(a.Stderr, "no moves found")
		return
	}
	header, rows := []string{"MOVE", "PLACEMENT", "FROM", "TO", "STARTED", "DURATION", "OUTCOME"}, make([][]string, len(vs))
	anyLive := slices.ContainsFunc(vs, func(v api.MoveRecord) bool { return v.Migration != nil })
	if anyLive {
		header = append(header, "DETAILS")
	}
	for i, v := range vs {
		rows[i] = []string{v.ID, display.Clean(cmp.Or(v.Name, v.Placement)), title(v.From), title(v.To), a.RelativeTime(&v.StartedAt), a.FormatElapsed(v.StartedAt, v.EndedAt), display.Clean(cmp.Or(string(v.Outcome), "in progress"))}
		if m := v.Migration; m != nil {
			rows[i][6] = display.Clean(string(m.State))
			rows[i] = append(rows[i], display.Clean(m.Details()))
		} else if anyLive {
			rows[i] = append(rows[i], "")
		}
	}
	cmdutil.PrintTable(w, header, rows)
}
