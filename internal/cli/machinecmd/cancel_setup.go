package machinecmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/lifecycle"
)

func machineCancelSetup(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "cancel-setup MACHINE...",
		Short: "Cancel a running setup",
		Long: `Cancel a machine's running setup. Its key is revoked immediately, and the machine
needs a new approval. A setup script that has already reached the machine is not
stopped and may still write to the approved disks, so reboot the machine before you
approve it again.`,
		Example:     "  muster machine cancel-setup 8CX2P53",
		Annotations: trait.Set(trait.Destructive),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			change := cmdutil.Change{Action: "cancel the setup of machine " + cmdutil.MachineRef(r)}
			r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Registration, error) {
				return f.TransitionRegistration(ctx, r.ServerUUID, lifecycle.CancelSetup)
			})
			if err != nil {
				return err
			}
			fmt.Fprintln(a.Stderr, "warning: a setup that has already reached the machine is not stopped, "+
				"and may still erase the approved disks; to stop it, power the machine off")
			return a.PrintResult(r, func(w io.Writer) { printRegistrationResult(w, r, "is awaiting setup again") })
		}),
	}
}
