package modulecmd

import (
	"cmp"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
)

func placementMoves(a *cmdutil.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use:        "moves",
		SuggestFor: []string{"migrations"},
		Short:      "List placement moves between nodes, including live migrations",
		Long: `List placement moves between nodes, oldest first. A move is in progress, done,
failed (the replacement was lost) or canceled. Each attempt to migrate a virtual
machine is a move, and also shows its step, reason, progress and error.

Moves are kept after their nodes are removed. Identify a deleted machine by its full
UUID or, if it was a node, by the hostname or UUID prefix in "muster machine ls --former".`,
		Example: `  muster module moves --node 8CX2P53
  muster module moves --node 4c4c4544-0043-5810-8032-b8c04f503533`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) (err error) {
			ctx := c.Context()
			var q api.MoveFilter
			if node != "" {
				if q.ServerUUID, err = find.History.ID(ctx, f, node); err != nil {
					return err
				}
			}
			moves, err := api.All(ctx, f.Moves, q)
			if err != nil {
				return err
			}
			slices.SortStableFunc(moves, func(a, b api.MoveRecord) int { return a.StartedAt.Compare(b.StartedAt) })
			return printMoves(a, moves, a.NodeTitler(ctx, f))
		}),
	}
	c.Flags().StringVar(&node, "node", "", "list only moves from or to this machine, also from before it was reinstalled")
	return c
}

// printMoves prints a table of moves. title returns the name to show for a node ID.
func printMoves(a *cmdutil.App, all []api.MoveRecord, title func(string) string) error {
	columns := []string{"PLACEMENT", "FROM", "TO", "STARTED", "DURATION", "OUTCOME"}
	if slices.ContainsFunc(all, func(v api.MoveRecord) bool { return v.Migration != nil }) {
		columns = append(columns, "DETAILS")
	}
	return cmdutil.List[api.MoveRecord]{
		Columns: columns,
		Row: func(v api.MoveRecord) []any {
			outcome, details := cmp.Or(string(v.Outcome), "in progress"), ""
			if m := v.Migration; m != nil {
				outcome, details = cmp.Or(string(v.Outcome), string(m.State)), m.Details()
			}
			return []any{cmp.Or(v.Name, v.Placement), title(v.From), title(v.To), v.StartedAt,
				a.FormatElapsed(v.StartedAt, v.EndedAt), outcome, cmdutil.Plain(details)}
		},
		Empty: "no moves found",
	}.Print(a, all)
}
