// Package admincmd implements the commands that maintain the control plane: replicas, ca, master-key,
// recovery, blueprint and firmware.
package admincmd

import (
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
)

// Replicas returns the command "muster replicas".
func Replicas(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "replicas",
		Short: "List the replicas of the control plane",
		Long: `List the musterd processes that share the database. A replica is silent if it has not
reported for 20 seconds, and stopped if it shut down cleanly. Either kind leaves the list
after a day. CLOCK is the offset from the database server's clock.`,
		Example:     `  muster replicas`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			all, err := f.Replicas(c.Context())
			if err != nil {
				return err
			}
			return a.PrintResult(cmdutil.NonNil(all), func(w io.Writer) {
				rows := make([][]string, len(all))
				for i, r := range all {
					offset := (time.Duration(r.ClockOffsetMillis) * time.Millisecond).String()
					rows[i] = []string{cmdutil.OrDash(r.Host), r.URL, formatReplicaStatus(r), r.Version, offset, a.RelativeTime(&r.LastSeen), a.RelativeTime(&r.StartedAt), r.ID}
				}
				a.PrintWideTable(w, []string{"HOST", "ADDRESS", "STATUS", "VERSION", "CLOCK", "SEEN", "STARTED", "ID"}, 2, rows)
			})
		}),
	}
}

func formatReplicaStatus(r api.Replica) string {
	if r.Answering {
		return string(r.Status) + " (answering)"
	}
	return string(r.Status)
}
