package machinecmd

import (
	"cmp"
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

func registrationCancelSetup(a *cmdutil.App) *cobra.Command {
	return registrationTransitionCmd(a, "cancel-setup", "Cancel a running setup",
		`Cancel a machine's running setup. Its key is revoked immediately, and the machine
needs a new approval. A setup script that has already reached the machine is not
stopped and may still write to the approved disks, so reboot the machine before you
approve it again.`,
		"is awaiting setup again", trait.Destructive)
}

func registrationDisable(a *cmdutil.App) *cobra.Command {
	return registrationTransitionCmd(a, "disable", "Disable a machine and revoke its key",
		`Disable a machine and revoke its key immediately. Its workloads keep running, but
lose their database grants. To return, the machine must register again with a new approval
code or setup.`,
		"disabled", trait.Destructive|trait.Disruptive|trait.Removal)
}

// printRegistration prints what keeps a machine from being approved, and with surveyed its disks.
func printRegistration(a *cmdutil.App, w io.Writer, r api.Registration, surveyed bool) {
	if r.EnrollmentOutcome != nil {
		fmt.Fprintf(w, "%s  %s\n", a.Colorize(cmdutil.Dim, "On approval:"), display.Clean(r.EnrollmentOutcome.Reason))
	}
	if r.LastSetupError != "" {
		fmt.Fprintln(w, a.Colorize(cmdutil.Red, "last setup failed: "+r.LastSetupError))
	}
	for _, x := range r.Conflicts {
		a.Warn(w, "%s from %s also claims this UUID: %s", x.MAC, cmdutil.OrDash(x.Source), x.Reason)
	}
	if r.State == api.AwaitingSetup && r.SurveyError != "" {
		fmt.Fprintln(w, a.Colorize(cmdutil.Red, "disk survey failed: "+r.SurveyError))
		fmt.Fprintf(a.Stderr, "\nfor the next steps: muster boot explain %s\n", cmdutil.MachineRef(r))
	} else if surveyed && len(r.Disks) > 0 {
		fmt.Fprintln(w)
		printDisks(a, w, r.Disks, r.ServerUUID)
	} else if r.State == api.AwaitingSetup {
		fmt.Fprintln(w, "its disks have not been surveyed yet, so it cannot be approved")
	}
	if r.State == api.AwaitingSetup && r.DisconnectReason != "" {
		fmt.Fprintln(a.Stderr, "\nthe machine cannot be approved until it reconnects; it does so within a minute of its booter coming back, or when you reboot it")
	} else if r.State == api.AwaitingSetup && r.SurveyedAt != nil {
		fmt.Fprintf(a.Stderr, "\nto approve it: muster machine approve %s\n", cmdutil.MachineRef(r))
	}
}

// enrollmentSuffix describes the node that an approved machine became.
func enrollmentSuffix(r api.Registration) string {
	if r.EnrollmentOutcome == nil || r.EnrollmentOutcome.NodeID == "" {
		return ""
	}
	if r.EnrollmentOutcome.Outcome == "same_node" {
		return " as node " + r.EnrollmentOutcome.NodeID + " again"
	}
	return " as new node " + r.EnrollmentOutcome.NodeID
}

// printRegistrationResult prints the one-line result of a change to a registration.
func printRegistrationResult(a *cmdutil.App, w io.Writer, r api.Registration, what string) {
	fmt.Fprintf(w, "%s (%s) %s\n", r.ServerUUID, strings.TrimSpace(display.Clean(cmp.Or(r.Hostname, r.Product)+" "+r.Serial)), what)
}

func registrationTransitionCmd(a *cmdutil.App, verb, shortHelp, long, done string, traits trait.Traits) *cobra.Command {
	e := cmdutil.EventForVerb(lifecycle.Registrations, verb)
	return &cobra.Command{
		Use:         verb + " MACHINE...",
		Short:       shortHelp,
		Long:        long,
		Example:     "  muster machine " + verb + " 8CX2P53",
		Annotations: trait.Set(traits),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			change := cmdutil.Change{Action: "cancel the setup of machine " + cmdutil.MachineRef(r)}
			if e == lifecycle.Disable {
				change.Action = "disable machine " + cmdutil.MachineRef(r) + " and revoke its key"
				change.PreviewMachines(c.Context(), f, api.WhatIf{Event: e}, r.ServerUUID)
			}
			r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Registration, error) {
				return f.TransitionRegistration(ctx, r.ServerUUID, e)
			})
			if err != nil {
				return err
			}
			return a.PrintResult(r, func(w io.Writer) {
				printRegistrationResult(a, w, r, done)
				if e == lifecycle.Disable && r.Tombstone == nil {
					fmt.Fprintf(a.Stderr, "to re-enable it: muster auth token issue, then muster-host enroll --again on the machine; other options: muster machine explain %s\n", cmdutil.MachineRef(r))
				}
			})
		}),
	}
}
