package bootcmd

import (
	"context"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func bootLimits(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:         "limits",
		Short:       "Show the quotas on unapproved records and their usage",
		Example:     `  muster boot limits`,
		Annotations: trait.Set(trait.Watchable),
		RunE: cmdutil.List[api.DiscoveryQuota]{
			Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]api.DiscoveryQuota, error) {
				u, err := f.BootUsage(ctx)
				return u.Quotas, err
			},
			Columns: []string{"QUOTA", "BOOTER", "USED", "LIMIT", "EXPIRES AFTER"},
			Row: func(l api.DiscoveryQuota) []any {
				return []any{l.Name, l.Booter, l.Used, l.Cap, display.ExactDuration(time.Duration(l.Expires) * time.Second)}
			},
			Notes: func(w io.Writer, l api.DiscoveryQuota) {
				if l.Note != "" {
					a.Warn(w, "%s: %s", l.Name, l.Note)
				}
			},
		}.Run(a),
	}
}
