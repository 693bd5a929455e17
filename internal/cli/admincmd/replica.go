package admincmd

import (
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
)

func replicasCmd(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "replicas",
		Short: "List the replicas of the control plane",
		Long: `List the musterd processes that share the database. A replica is silent if it has not
reported for 20 seconds, and stopped if it shut down cleanly. Either kind leaves the list
after a day. CLOCK is the offset from the database server's clock.`,
		Example:     `  muster admin replicas`,
		Annotations: trait.Set(trait.Watchable),
		RunE: cmdutil.List[api.Replica]{
			Fetch:   cmdutil.Fleet.Replicas,
			Columns: []string{"HOST", "ADDRESS", "STATUS", "VERSION", "CLOCK", "SEEN"},
			Wide:    []string{"STARTED", "ID"},
			Row: func(r api.Replica) []any {
				offset := (time.Duration(r.ClockOffsetMillis) * time.Millisecond).String()
				return []any{r.Host, cmdutil.Plain(r.URL), formatReplicaStatus(r), cmdutil.Plain(r.Version), offset, r.LastSeen, r.StartedAt, r.ID}
			},
		}.Run(a),
	}
}

func formatReplicaStatus(r api.Replica) string {
	if r.Answering {
		return string(r.Status) + " (answering)"
	}
	return string(r.Status)
}
