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

func machineDisable(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "disable MACHINE...",
		Short: "Disable a machine and revoke its key",
		Long: `Disable a machine and revoke its key immediately. Its workloads keep running, but
lose their database grants. To return, the machine must register again with a new approval
code or setup.`,
		Example:     "  muster machine disable 8CX2P53",
		Annotations: trait.Set(trait.Destructive | trait.Disruptive | trait.Removal),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			change := cmdutil.Change{Action: "disable machine " + cmdutil.MachineRef(r) + " and revoke its key"}
			r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Registration, error) {
				return f.TransitionRegistration(ctx, r.ServerUUID, lifecycle.Disable)
			})
			if err != nil {
				return err
			}
			return a.PrintResult(r, func(w io.Writer) {
				printRegistrationResult(w, r, "disabled")
				if r.Tombstone == nil {
					fmt.Fprintf(a.Stderr, "to re-enable it: muster auth token issue, then muster-host enroll --again on the machine; "+
						"other options: muster machine explain %s\n", find.Argument(c.Context(), f, r))
				}
			})
		}),
	}
}
