package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) placementMoves() *cobra.Command {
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
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) (err error) {
			ctx := c.Context()
			if q.Node != "" {
				n, err := findNode(ctx, f, q.Node)
				if err != nil {
					return err
				}
				q.Node = n.ID
			}
			if q.ServerUUID != "" {
				if q.ServerUUID, err = findHistoricalUUID(ctx, f, q.ServerUUID); err != nil {
					return err
				}
			}
			vs, err := api.All(ctx, f.Moves, q)
			if err != nil {
				return err
			}
			slices.SortStableFunc(vs, func(a, b api.MoveRecord) int { return a.StartedAt.Compare(b.StartedAt) })
			return a.printResult(nonNil(vs), func(w io.Writer) { a.printMoves(w, vs, a.nodeTitler(ctx, f)) })
		}),
	}
	c.Flags().StringVar(&q.Node, "node", "", "list only moves from or to this node")
	c.Flags().StringVar(&q.ServerUUID, "machine", "", "list only moves from or to this machine, including its former nodes")
	return c
}

func (a *app) printMoves(w io.Writer, vs []api.MoveRecord, title func(string) string) {
	if len(vs) == 0 {
		fmt.Fprintln(a.stderr, "no moves found")
		return
	}
	header, rows := []string{"MOVE", "PLACEMENT", "FROM", "TO", "STARTED", "DURATION", "OUTCOME"}, make([][]string, len(vs))
	anyLive := slices.ContainsFunc(vs, func(v api.MoveRecord) bool { return v.Migration != nil })
	if anyLive {
		header = append(header, "DETAILS")
	}
	for i, v := range vs {
		rows[i] = []string{v.ID, sanitize(cmp.Or(v.Name, v.Placement)), title(v.From), title(v.To), a.relativeTime(&v.StartedAt), a.formatElapsed(v.StartedAt, v.EndedAt), sanitize(cmp.Or(string(v.Outcome), "in progress"))}
		if m := v.Migration; m != nil {
			rows[i][6] = sanitize(string(m.State))
			rows[i] = append(rows[i], sanitize(m.Details()))
		} else if anyLive {
			rows[i] = append(rows[i], "")
		}
	}
	printTable(w, header, rows)
}

// formatElapsed returns the time from since to until, or to now if until is nil.
func (a *app) formatElapsed(since time.Time, until *time.Time) string {
	if until == nil {
		return formatDuration(max(0, a.now().Sub(since))) + " so far"
	}
	return formatDuration(max(0, until.Sub(since)))
}
