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

func machineFactoryReset(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "factory-reset MACHINE...",
		Short: "Reset a machine so that it enrolls again as a new node",
		Long: `Reset an approved or disabled machine. Its keys are revoked, its node and disks are
decommissioned, its root password is deleted, and it enrolls again at its next boot.
No data is destroyed until you approve its setup again.

A machine that is already awaiting setup cannot be reset (exit code 6). In any other
state, the error lists the allowed actions.

The reset is refused, with instructions, if:

  - anything other than base modules is placed or about to be placed on the node
  - a move is in progress
  - another scheduler holds a workload claim on the node or its disks
  - workloads not managed by muster run there and have not been acknowledged
  - the boot policy has no enrollment image`,
		Example: `  muster machine factory-reset 8CX2P53
  muster machine factory-reset 8CX2P53 --yes --serial 8CX2P53`,
		Annotations: trait.Set(trait.DestroysData | trait.Disruptive | trait.Removal),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			change := cmdutil.Change{Action: "factory-reset machine " + cmdutil.MachineRef(r), Warning: "the machine's keys will be revoked and it will leave the fleet", Hardware: cmdutil.MachineIdentity(r.ServerUUID, r.Serial, r.Hostname)}
			r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Registration, error) {
				return f.TransitionRegistration(ctx, r.ServerUUID, lifecycle.FactoryReset)
			})
			if err != nil {
				return err
			}
			return a.PrintResult(r, func(w io.Writer) {
				printRegistrationResult(w, r, "is awaiting setup again")
				fmt.Fprintln(a.Stderr, "power-cycle the machine to enroll it again; no data is lost until you approve its setup (with --rebuild if it has a pool); if it was removed gracefully, first run `muster boot enable MAC`")
			})
		}),
	}
}
