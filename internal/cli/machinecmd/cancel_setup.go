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
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

func machineCancelSetup(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "cancel-setup MACHINE...",
		Short: "Cancel a running setup",
		Long: `Cancel a machine's running setup. Its key is revoked immediately, and the machine
needs a new approval.

A machine asks for permission before its first write to a disk. Until then, a
cancellation leaves its disks unchanged. Afterwards the setup is still canceled, but
the command says what can no longer be stopped, and exits with status 1. SmartOS, and
a boot image or booter of version 0.1.0, cannot ask; a setup that has been sent to such
a machine cannot be stopped.`,
		Example:     "  muster machine cancel-setup 8CX2P53",
		Annotations: trait.Set(trait.Destructive),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			change := cmdutil.Change{Action: "cancel the setup of machine " + cmdutil.MachineRef(r)}
			if unstoppable := explain.UnstoppableSetup(r); unstoppable != "" {
				change.Warning = "It is too late to save the disks: " + unstoppable + "."
			}
			r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Registration, error) {
				return f.TransitionRegistration(ctx, r.ServerUUID, lifecycle.CancelSetup)
			})
			if err != nil {
				return err
			}
			if r.SetupPermit != lifecycle.NoPermit {
				return fmt.Errorf("machine %s: %s", cmdutil.MachineRef(r), display.Clean(r.LastSetupError))
			}
			// The setup may have ended earlier, for another reason. Only that reason says what became of the disks.
			result := "is awaiting setup again"
			if r.LastSetupError != "" {
				result += ": " + display.Clean(r.LastSetupError)
			}
			return a.PrintResult(r, func(w io.Writer) { printRegistrationResult(w, r, result) })
		}),
	}
}
