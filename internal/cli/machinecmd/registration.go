package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

// Registration returns the command "muster registration".
func Registration(a *cmdutil.App) *cobra.Command {
	selectable := func(c *cobra.Command) *cobra.Command { return a.WithSelector(c, "MACHINE", find.RegistrationTargets) }
	return cmdutil.Group("registration", "List registrations", "", registrationLs(a), registrationShow(a), registrationLog(a),
		selectable(registrationRootPassword(a)), selectable(registrationRm(a)))
}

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
lose their database grants. To return, the machine must register again with a new claim
code or setup.`,
		"disabled", trait.Destructive|trait.Disruptive|trait.Removal)
}

func registrationLs(a *cmdutil.App) *cobra.Command {
	var state api.RegistrationState
	c := &cobra.Command{
		Use:   "ls",
		Short: "List registered machines",
		Example: `  muster registration ls
  muster registration ls --state awaiting_setup
  muster registration ls --output json | jq -r '.[].server_uuid'`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			rs, err := api.All(c.Context(), f.Registrations, api.RegistrationFilter{State: state})
			if err != nil {
				return err
			}
			empty := "no registered machines found; to see unanswered boot requests: muster boot ls"
			if state != "" {
				empty = "no machines found in state " + string(state)
			}
			short := cmdutil.UUIDShortener(rs, func(r api.Registration) string { return r.ServerUUID })
			return cmdutil.List[api.Registration]{
				Columns: []string{"UUID", "HOSTNAME", "SERIAL", "PRODUCT", "STATE", "SEEN", "NOTE"},
				Wide:    []string{"FULL UUID", "METHOD", "MAC", "NODE"},
				Row: func(r api.Registration) []any {
					return []any{short(r.ServerUUID), r.Hostname, r.Serial, r.Product,
						display.State(r.State), r.LastSeen, registrationNote(a, r),
						r.ServerUUID, r.EnrollmentMethod, strings.Join(r.MACs, ","), r.NodeID}
				},
				Empty: empty,
			}.Print(a, rs)
		}),
	}
	cmdutil.ChoiceVar(c, &state, "state", "", "filter by state", api.RegistrationStates...)
	return c
}

// registrationNote returns the most important issue with a machine, for the NOTE
// column.
func registrationNote(a *cmdutil.App, r api.Registration) cmdutil.Styled {
	switch {
	case r.Tombstone != nil:
		return a.Colorize(cmdutil.Red, "expunged "+a.RelativeTime(&r.Tombstone.At))
	case len(r.Conflicts) > 0:
		return a.Colorize(cmdutil.Red, fmt.Sprintf("%d other machine(s) claim this UUID", len(r.Conflicts)))
	case r.State == api.AwaitingSetup && r.SurveyError != "":
		return a.Colorize(cmdutil.Red, "disk survey failed: "+r.SurveyError)
	case r.LastSetupError != "":
		return a.Colorize(cmdutil.Red, "setup failed: "+r.LastSetupError)
	case r.DisconnectReason != "":
		return cmdutil.Plain("disconnected: " + r.DisconnectReason)
	case r.State == api.AwaitingSetup && r.SurveyedAt == nil:
		return "disks not surveyed yet"
	case r.State == api.SettingUp && r.SetupDeadline != nil:
		return "deadline " + a.Cell(r.SetupDeadline)
	case r.EnrollmentOutcome != nil && r.EnrollmentOutcome.Outcome == "same_node":
		return "returns as node " + cmdutil.Plain(r.EnrollmentOutcome.NodeID)
	}
	return ""
}

func registrationShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show MACHINE",
		Short: "Show a registration's state, setup, disks and conflicts",
		Example: `  muster registration show 8CX2P53
  muster registration show 4c4c4544 --output json`,
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			return a.PrintResult(r, func(w io.Writer) { printRegistration(a, w, r) })
		}),
	}
}

func printRegistration(a *cmdutil.App, w io.Writer, r api.Registration) {
	when := ""
	if r.SetupDeadline != nil {
		when = a.RelativeTime(r.SetupDeadline)
	}
	epoch := ""
	if r.SetupEpoch > 0 {
		epoch = fmt.Sprint(r.SetupEpoch)
	}
	password := ""
	if p := r.RootPassword; p != nil {
		password = fmt.Sprintf("set %s by %s", a.RelativeTime(&p.SetAt), display.Clean(p.SetBy))
		if p.FetchedAt != nil {
			password += ", fetched " + a.RelativeTime(p.FetchedAt)
		}
	}
	a.PrintFields(w,
		"uuid", r.ServerUUID,
		"state", display.State(r.State),
		"hostname", r.Hostname,
		"hardware", strings.TrimSpace(r.Manufacturer+" "+r.Product),
		"serial", r.Serial,
		"mac", strings.Join(r.MACs, ", "),
		"disconnected", r.DisconnectReason,
		"enrolled by", r.EnrollmentMethod,
		"node", r.NodeID,
		"seen", r.LastSeen,
		"key", r.BoundKeyID,
		"setup epoch", epoch,
		"deadline", when,
		"operation", r.OperationID,
		"image", cmdutil.OrZero(r.AssignedImage).Name,
		"root password", password,
	)
	printTombstone(a, w, r.Tombstone)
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
	} else if len(r.Disks) > 0 {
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
		Use:         verb + " MACHINE",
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
					fmt.Fprintf(a.Stderr, "to re-enable it: muster auth token issue, then muster-host enrol --again on the machine; other options: muster machine explain %s\n", cmdutil.MachineRef(r))
				}
			})
		}),
	}
}

func registrationHistory(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "history MACHINE",
		Short: "Show a machine's state history",
		Long: `Show the states that a machine has been in, how long each lasted, and who or what
caused it. The history comes from the audit log, so it outlives the registration.
Identify a deleted machine by its full UUID or, if it was a node, by the hostname or
UUID prefix in "muster node ls --all".`,
		Example: `  muster machine history 8CX2P53
  muster machine history 4c4c4544-0043-5810-8032-b8c04f503533 -o json`,
		Annotations: trait.Set(trait.Watchable),
		RunE: cmdutil.WithResolved(a, find.HistoricalUUID, func(c *cobra.Command, f cmdutil.Fleet, uuid string) error {
			ps, err := f.RegistrationHistory(c.Context(), uuid)
			if err != nil {
				return err
			}
			return cmdutil.List[api.Period]{
				Columns: []string{"STATE", "SINCE (UTC)", "DURATION", "EVENT", "BY", "REASON"},
				Row: func(p api.Period) []any {
					return []any{cmp.Or(string(p.State), "deleted"), p.Since.UTC().Format(time.DateTime), a.FormatElapsed(p.Since, p.Until), cmdutil.Plain(string(p.Event)), cmdutil.Plain(a.FormatActor(c.Context(), f, p.By)), p.Reason}
				},
			}.Print(a, ps)
		}),
	}
}

func registrationRootPassword(a *cmdutil.App) *cobra.Command {
	var fromStdin, clear bool
	var p api.RootPassword
	c := &cobra.Command{
		Use:   "root-password MACHINE",
		Short: "Set a machine's root password",
		Long: `Set the root password of an approved machine. The password is prompted for or read
from standard input. Only its SHA-512 crypt(3) hash is stored, encrypted, and it is
never shown. The hash is delivered to this machine only, at its next boot. It is
deleted when the machine is reset, deleted or expunged.

--hash-from-stdin reads a hash ($6$…) instead, as printed by "mkpasswd -m sha-512"
or "openssl passwd -6".`,
		Example: `  muster registration root-password 8CX2P53
  mkpasswd -m sha-512 | muster registration root-password 8CX2P53 --hash-from-stdin
  muster registration root-password 8CX2P53 --clear`,
		PreRunE: func(c *cobra.Command, _ []string) (err error) {
			// Read the password before --selector asks for the number of targets,
			// because that prompt echoes a wrong answer.
			if !clear && c.Flags().Changed("selector") {
				p, err = askRootPassword(c.Context(), a, "all selected machines", fromStdin)
			}
			return err
		},
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			if clear {
				if err := f.ClearRootPassword(c.Context(), r.ServerUUID); err != nil {
					return err
				}
				return a.PrintResult(map[string]string{"server_uuid": r.ServerUUID, "root_password": "none"}, func(w io.Writer) {
					printRegistrationResult(a, w, r, "root password cleared; a running machine keeps its password until it reboots")
				})
			}
			if !c.Flags().Changed("selector") {
				var err error
				if p, err = askRootPassword(c.Context(), a, cmdutil.MachineRef(r), fromStdin); err != nil {
					return err
				}
			}
			set, err := f.SetRootPassword(c.Context(), r.ServerUUID, p)
			if err != nil {
				return err
			}
			return a.PrintResult(set, func(w io.Writer) {
				printRegistrationResult(a, w, r, "root password set; it takes effect at the next boot")
			})
		}),
	}
	c.Flags().BoolVar(&fromStdin, "hash-from-stdin", false, "read a crypt(3) hash instead of prompting for the password")
	c.Flags().BoolVar(&clear, "clear", false, "delete the stored root password")
	cmdutil.FlagExcludes(c, "clear", "hash-from-stdin")
	return c
}

func askRootPassword(ctx context.Context, a *cmdutil.App, owner string, hash bool) (p api.RootPassword, err error) {
	if hash {
		line, err := cmdutil.ReadInterruptibly(ctx, func() (string, error) { return cmdutil.ReadLine(a.Stdin) })
		if err != nil {
			return p, fmt.Errorf("cannot read hash: %w", err)
		}
		p.Hash = strings.TrimSpace(line)
	} else if p.Password, err = a.PromptSecret(ctx, "Root password for "+owner+": "); err != nil {
		return p, fmt.Errorf("cannot read password: %w", err)
	}
	return p, nil
}
