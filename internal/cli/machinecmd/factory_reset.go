package machinecmd

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

func registrationFactoryReset(a *cmdutil.App) *cobra.Command {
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
			change.PreviewMachines(c.Context(), f, api.WhatIf{Event: lifecycle.FactoryReset}, r.ServerUUID)
			r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Registration, error) {
				return f.TransitionRegistration(ctx, r.ServerUUID, lifecycle.FactoryReset)
			})
			if err != nil {
				return err
			}
			return a.PrintResult(r, func(w io.Writer) {
				printRegistrationResult(a, w, r, "is awaiting setup again")
				fmt.Fprintln(a.Stderr, "power-cycle the machine to enroll it again; no data is lost until you approve its setup (with --rebuild if it has a pool); if it was removed gracefully, first run `muster boot enable MAC`")
			})
		}),
	}
}

func registrationReadmit(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "readmit MACHINE...",
		Short: "Allow an expunged machine to register again",
		Long: `Remove the tombstone of an expunged machine whose node is decommissioned, so that it
can register as a new node. Its old key stays revoked. Its boot records stay
decommissioned until you run "muster boot enable".

Exits with code 6 if the machine is not expunged.`,
		Example: `  muster machine readmit 4c4c4544-0043-5810-8032-b8c04f503533`,
		RunE: cmdutil.WithResolved(a, find.UUID, func(c *cobra.Command, f cmdutil.Fleet, uuid string) error {
			r, err := f.TransitionRegistration(c.Context(), uuid, lifecycle.Readmit)
			if err != nil {
				return err
			}
			return a.PrintResultf(r, "%[1]s readmitted; it can register as a new node with a token (`muster-host enroll --again`); to reinstall it over the network, run `muster machine factory-reset %[1]s` and `muster boot enable MAC`, then reboot it",
				uuid)
		}),
	}
	return a.Complete(c, completeExpunged, "MACHINE")
}

// printTombstone prints who expunged a machine and why, and which booters have
// confirmed it.
func printTombstone(a *cmdutil.App, w io.Writer, x *api.Expunged) {
	if x == nil {
		return
	}
	line := fmt.Sprintf("expunged %s by %s", a.RelativeTime(&x.At), display.Clean(x.By))
	if x.Reason != "" {
		line += ": " + display.Clean(x.Reason)
	}
	fmt.Fprintln(w, a.Colorize(cmdutil.Red, line))
	if len(x.Booters) > 0 {
		fmt.Fprintln(w, formatConfirmations(a, x.Booters))
	}
}

func formatConfirmations(a *cmdutil.App, bs []api.BooterConfirmation) string {
	n := 0
	var late []string
	for _, b := range bs {
		if b.Confirmed {
			n++
			continue
		}
		late = append(late, fmt.Sprintf("%s has not confirmed, last seen %s", display.Clean(b.Booter), a.RelativeTime(b.LastSeen)))
	}
	line := fmt.Sprintf("confirmed by %d of %s", n, api.Count(len(bs), "booter"))
	if len(late) > 0 {
		line += "; " + strings.Join(late, "; ")
	}
	return line
}

func completeExpunged(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Registrations, api.RegistrationFilter{})
	return cmdutil.MachineCandidates(all, func(r api.Registration) bool { return r.Tombstone != nil }), err
}
