package machinecmd

import (
	"context"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/lifecycle"
)

func machineReadmit(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "readmit MACHINE...",
		Short: "Allow an expunged machine to register again",
		Long: `Remove the tombstone of an expunged machine whose node is decommissioned, so that it
can register as a new node. Its old key stays revoked. Its boot records stay
decommissioned until you run "muster boot enable".

Exits with code 6 if the machine is not expunged.`,
		Example: `  muster machine readmit 4c4c4544-0043-5810-8032-b8c04f503533`,
		RunE: cmdutil.WithResolved(a, find.RegistrationsOrDeleted.ID, func(c *cobra.Command, f cmdutil.Fleet, uuid string) error {
			r, err := f.TransitionRegistration(c.Context(), uuid, lifecycle.Readmit)
			if err != nil {
				return err
			}
			return a.PrintResultf(r, "%[1]s readmitted; it can register as a new node with a token (`muster-host enroll --again`); "+
				"to reinstall it over the network, run `muster machine factory-reset %[1]s` and `muster boot enable MAC`, "+
				"then reboot it",
				uuid)
		}),
	}
	return a.Complete(c, completeExpunged, "MACHINE")
}

func completeExpunged(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Registrations, api.RegistrationFilter{})
	return cmdutil.MachineCandidates(all, func(r api.Registration) bool { return r.Tombstone != nil }), err
}
