package admincmd

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
)

func clockCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("clock", "Confirm a clock that musterd finds implausible", "", clockConfirm(a))
}

func clockConfirm(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "confirm",
		Short: "Confirm that musterd's clock is right",
		Long: `Confirm that musterd's clock is right, for example after weeks of downtime. While musterd
finds its clock implausible, it deletes no record as expired. If the clock is wrong, correct
it and restart musterd instead.`,
		Example:     `  muster admin clock confirm`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			v, err := a.Client.Version(c.Context())
			if err != nil {
				return err
			}
			now := cmdutil.OrZero(v.Time).UTC()
			change := cmdutil.Change{Action: "confirm that it is " + now.Format(time.DateTime) + " UTC", Warning: api.ConfirmClockWarning}
			confirm := func(ctx context.Context) error { return f.ConfirmClock(ctx, api.ConfirmClockRequest{Time: now}) }
			if err := a.Send(c, change, confirm); err != nil {
				return err
			}
			return a.PrintResultf(map[string]time.Time{"confirmed": now}, "confirmed that it is %s UTC", now.Format(time.DateTime))
		}),
	}
}
