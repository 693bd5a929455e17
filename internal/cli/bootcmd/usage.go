package bootcmd

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func bootNetworks(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:         "networks",
		Short:       "Show address usage for each admin network",
		Example:     `  muster boot networks`,
		Annotations: trait.Set(trait.Watchable),
		Long: `Show the total, used and free addresses of each admin network.

Unannounced addresses were reserved by the boot policy for NICs whose machines have not
identified themselves. They expire after 30 minutes of inactivity. They cannot fill a
network: one eighth of it, up to 64 addresses, is kept for "muster boot enroll".`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			ns, err := f.NetworkUsage(c.Context())
			if err != nil {
				return err
			}
			return a.PrintResult(cmdutil.NonNil(ns), func(w io.Writer) {
				if len(ns) == 0 {
					fmt.Fprintln(a.Stderr, "the boot policy has no networks; add one with muster policy set --network …")
					return
				}
				rows := make([][]string, len(ns))
				for i, n := range ns {
					rows[i] = []string{display.Clean(n.Name), fmt.Sprint(n.Total), fmt.Sprint(n.Used), fmt.Sprint(n.Free),
						fmt.Sprintf("%d of %d", n.Unannounced, n.UnannouncedCap), fmt.Sprint(n.Outside)}
				}
				cmdutil.PrintTable(w, []string{"NETWORK", "ADDRESSES", "USED", "FREE", "UNANNOUNCED", "OUTSIDE"}, rows)
				for _, n := range ns {
					if n.Note != "" {
						a.Warn(w, "%s: %s", display.Clean(n.Name), display.Clean(n.Note))
					}
				}
			})
		}),
	}
}

func bootLimits(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "limits",
		Short:   "Show the quotas on unapproved records and their usage",
		Example: `  muster boot limits`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			ls, err := f.DiscoveryQuotas(c.Context())
			if err != nil {
				return err
			}
			return a.PrintResult(cmdutil.NonNil(ls), func(w io.Writer) {
				rows := make([][]string, len(ls))
				for i, l := range ls {
					rows[i] = []string{display.Clean(l.Name), cmdutil.OrDash(l.Booter), fmt.Sprint(l.Used), fmt.Sprint(l.Cap), formatTTL(l.Expires)}
				}
				cmdutil.PrintTable(w, []string{"QUOTA", "BOOTER", "USED", "LIMIT", "EXPIRES AFTER"}, rows)
				for _, l := range ls {
					if l.Note != "" {
						a.Warn(w, "%s: %s", display.Clean(l.Name), display.Clean(l.Note))
					}
				}
			})
		}),
	}
}

func formatTTL(seconds int) string {
	switch {
	case seconds%86400 == 0:
		return fmt.Sprintf("%d d", seconds/86400)
	case seconds%3600 == 0:
		return fmt.Sprintf("%d h", seconds/3600)
	}
	return fmt.Sprintf("%d min", seconds/60)
}
