package devcmd

import (
	"context"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/lab"
)

func runLab(ctx context.Context, a *cmdutil.App, o labOptions) error {
	return lab.Run(ctx, lab.Config{Dir: a.Abs(o.Dir), Machines: o.Machines, Firmware: o.Firmware, Auto: o.Auto, Out: a.Stdout})
}
