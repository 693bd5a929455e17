package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/lifecycle"
)

func (a *app) registrationCmd() *cobra.Command {
	selectable := func(c *cobra.Command) *cobra.Command { return a.withSelector(c, "MACHINE", registrationTargets) }
	c := groupCmd("registration", "Manage machine registrations and approvals",
		`A registration is the control plane's record of one machine, identified by its hardware
UUID. It has one of these states:

  pending         waiting for an operator to enter its claim code
  awaiting_setup  booted the enrollment image and is waiting for approval
  setting_up      running an approved installation
  approved        a member of the fleet
  disabled        its key is revoked

Commands that change a registration accept --selector instead of MACHINE. It matches
state, method, expunged (yes or no), host, vendor, model, serial, or the node's labels.`)
	addHelpSections(c,
		newHelpSection("Inspection", a.registrationLs(), a.registrationShow(), a.registrationHistory(), a.registrationLog()),
		newHelpSection("Approval", a.registrationApprove(), a.withSelector(a.registrationApproveSetup(), "MACHINE", registrationTargets, "hostname"),
			selectable(a.registrationTransitionCmd("cancel-setup", "Cancel a running setup",
				`Cancel a machine's running setup. Its key is revoked immediately, and the machine
needs a new approval. A setup script that has already reached the machine is not
stopped and may still write to the approved disks, so reboot the machine before you
approve it again.`,
				"is awaiting setup again", trait.Destructive)),
			selectable(a.registrationRootPassword())),
		newHelpSection("Removal",
			selectable(a.registrationTransitionCmd("disable", "Disable a machine and revoke its key",
				`Disable a machine and revoke its key immediately. Its workloads keep running, but
lose their database grants. To return, the machine must register again with a new claim
code or setup.`,
				"disabled", trait.Destructive|trait.Disruptive|trait.Removal)),
			selectable(a.registrationFactoryReset()), a.withSelector(a.registrationReadmit(), "UUID", registrationTargets), selectable(a.registrationRm())))
	c.Aliases = []string{"reg"}
	return c
}

func (a *app) registrationLs() *cobra.Command {
	var state api.RegistrationState
	c := &cobra.Command{
		Use:   "ls",
		Short: "List registered machines",
		Example: `  muster registration ls
  muster registration ls --state awaiting_setup
  muster registration ls --output json | jq -r '.[].server_uuid'`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			rs, err := api.All(c.Context(), f.Registrations, api.RegistrationFilter{State: state})
			if err != nil {
				return err
			}
			return a.printResult(nonNil(rs), func(w io.Writer) {
				if len(rs) == 0 {
					if state != "" {
						fmt.Fprintf(a.stderr, "no machines found in state %s\n", state)
						return
					}
					fmt.Fprintln(a.stderr, "no registered machines found; to see unanswered boot requests: muster boot ls")
					return
				}
				uuids := make([]string, len(rs))
				for i, r := range rs {
					uuids[i] = r.ServerUUID
				}
				short := uuidShortener(uuids)
				rows := make([][]string, len(rs))
				for i, r := range rs {
					rows[i] = []string{short(r.ServerUUID), orDash(r.Hostname), orDash(r.Serial), orDash(r.Product),
						a.formatRegistrationState(r.State), a.relativeTime(&r.LastSeen), a.registrationNote(r),
						r.ServerUUID, orDash(string(r.EnrollmentMethod)), orDash(strings.Join(r.MACs, ",")), orDash(r.NodeID)}
				}
				a.printWideTable(w, []string{"UUID", "HOSTNAME", "SERIAL", "PRODUCT", "STATE", "SEEN", "NOTE", "FULL UUID", "METHOD", "MAC", "NODE"}, 4, rows)
			})
		}),
	}
	choiceVar(c, &state, "state", "", "filter by state", api.RegistrationStates...)
	return c
}

// registrationNote returns the most important issue with a machine, for the NOTE
// column.
func (a *app) registrationNote(r api.Registration) string {
	switch {
	case r.Tombstone != nil:
		return a.colorize(red, "expunged "+a.relativeTime(&r.Tombstone.At))
	case len(r.Conflicts) > 0:
		return a.colorize(red, fmt.Sprintf("%d other machine(s) claim this UUID", len(r.Conflicts)))
	case r.State == api.AwaitingSetup && r.SurveyError != "":
		return a.colorize(red, "disk survey failed: "+sanitize(r.SurveyError))
	case r.LastSetupError != "":
		return a.colorize(red, "setup failed: "+sanitize(r.LastSetupError))
	case r.DisconnectReason != "":
		return "disconnected: " + sanitize(r.DisconnectReason)
	case r.State == api.AwaitingSetup && r.SurveyedAt == nil:
		return "disks not surveyed yet"
	case r.State == api.SettingUp && r.SetupDeadline != nil:
		return "deadline " + a.relativeTime(r.SetupDeadline)
	case r.EnrollmentOutcome != nil && r.EnrollmentOutcome.Outcome == "same_node":
		return "returns as node " + sanitize(r.EnrollmentOutcome.NodeID)
	}
	return ""
}

func (a *app) registrationShow() *cobra.Command {
	return &cobra.Command{
		Use:   "show MACHINE",
		Short: "Show a registration's state, setup, disks and conflicts",
		Example: `  muster registration show 8CX2P53
  muster registration show 4c4c4544 --output json`,
		RunE: withResolved(a, findRegistration, func(c *cobra.Command, f fleet, r api.Registration) error {
			return a.printResult(r, func(w io.Writer) { a.printRegistration(w, r) })
		}),
	}
}

func (a *app) printRegistration(w io.Writer, r api.Registration) {
	when := ""
	if r.SetupDeadline != nil {
		when = a.relativeTime(r.SetupDeadline)
	}
	epoch := ""
	if r.SetupEpoch > 0 {
		epoch = fmt.Sprint(r.SetupEpoch)
	}
	password := ""
	if p := r.RootPassword; p != nil {
		password = fmt.Sprintf("set %s by %s", a.relativeTime(&p.SetAt), sanitize(p.SetBy))
		if p.FetchedAt != nil {
			password += ", fetched " + a.relativeTime(p.FetchedAt)
		}
	}
	a.printFields(w,
		"uuid", r.ServerUUID,
		"state", a.formatRegistrationState(r.State),
		"hostname", sanitize(r.Hostname),
		"hardware", sanitize(strings.TrimSpace(r.Manufacturer+" "+r.Product)),
		"serial", sanitize(r.Serial),
		"mac", sanitize(strings.Join(r.MACs, ", ")),
		"disconnected", sanitize(r.DisconnectReason),
		"enrolled by", string(r.EnrollmentMethod),
		"node", r.NodeID,
		"seen", a.relativeTime(&r.LastSeen),
		"key", r.BoundKeyID,
		"setup epoch", epoch,
		"deadline", when,
		"operation", r.OperationID,
		"image", strings.TrimPrefix(imageName(r.AssignedImage), "-"),
		"root password", password,
	)
	a.printTombstone(w, r.Tombstone)
	if r.EnrollmentOutcome != nil {
		fmt.Fprintf(w, "%s  %s\n", a.colorize(dim, "On approval:"), sanitize(r.EnrollmentOutcome.Reason))
	}
	if r.LastSetupError != "" {
		fmt.Fprintln(w, a.colorize(red, "last setup failed: "+sanitize(r.LastSetupError)))
	}
	for _, x := range r.Conflicts {
		a.warn(w, "%s from %s also claims this UUID: %s", sanitize(x.MAC), orDash(x.Source), sanitize(x.Reason))
	}
	if r.State == api.AwaitingSetup && r.SurveyError != "" {
		fmt.Fprintln(w, a.colorize(red, "disk survey failed: "+sanitize(r.SurveyError)))
		fmt.Fprintf(a.stderr, "\nfor the next steps: muster boot explain %s\n", machineRef(r))
	} else if len(r.Disks) > 0 {
		fmt.Fprintln(w)
		a.printDisks(w, r.Disks, r.ServerUUID)
	} else if r.State == api.AwaitingSetup {
		fmt.Fprintln(w, "its disks have not been surveyed yet, so it cannot be approved")
	}
	if r.State == api.AwaitingSetup && r.DisconnectReason != "" {
		fmt.Fprintln(a.stderr, "\nthe machine cannot be approved until it reconnects; it does so within a minute of its booter coming back, or when you reboot it")
	} else if r.State == api.AwaitingSetup && r.SurveyedAt != nil {
		fmt.Fprintf(a.stderr, "\nto approve it: muster registration approve-setup %s\n", machineRef(r))
	}
}

func (a *app) registrationApprove() *cobra.Command {
	return &cobra.Command{
		Use:   "approve CODE",
		Short: "Approve a pending machine by its claim code",
		Long: `Approve a pending machine by its claim code. The code (XXX-XXX) is shown on the
machine's console and in /var/lib/muster-host/claim-code. The machine then fetches its
own key, which is never shown to operators.`,
		Example: `  muster registration approve K7P-2QX`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			code, err := api.ParseClaimCode(args[0])
			if err != nil {
				return usagef("%v", err)
			}
			r, err := f.ApproveCode(c.Context(), code)
			if err != nil {
				return err
			}
			defer a.printInventoryWarnings(a.stderr, r.Warnings)
			return a.printResult(r, func(w io.Writer) { a.printRegistrationResult(w, r, "approved"+enrollmentSuffix(r)) })
		}),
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
func (a *app) printRegistrationResult(w io.Writer, r api.Registration, what string) {
	fmt.Fprintf(w, "%s (%s) %s\n", r.ServerUUID, strings.TrimSpace(sanitize(cmp.Or(r.Hostname, r.Product)+" "+r.Serial)), what)
}

func (a *app) registrationTransitionCmd(verb, shortHelp, long, done string, traits trait.Traits) *cobra.Command {
	e := eventForVerb(lifecycle.Registrations, verb)
	return &cobra.Command{
		Use:         verb + " MACHINE",
		Short:       shortHelp,
		Long:        long,
		Example:     "  muster registration " + verb + " 8CX2P53",
		Annotations: trait.Set(traits),
		RunE: withResolved(a, findRegistration, func(c *cobra.Command, f fleet, r api.Registration) error {
			change := pendingChange{action: "cancel the setup of machine " + machineRef(r)}
			change.request = func(ctx context.Context) error { return errorOf(f.TransitionRegistration(ctx, r.ServerUUID, e)) }
			if e == lifecycle.Disable {
				change.action = "disable machine " + machineRef(r) + " and revoke its key"
				change.previewMachines(c.Context(), f, api.WhatIf{Event: e}, r.ServerUUID)
			}
			if err := a.confirmChange(c, change); err != nil {
				return err
			}
			r, err := f.TransitionRegistration(c.Context(), r.ServerUUID, e)
			if err != nil {
				return err
			}
			return a.printResult(r, func(w io.Writer) {
				a.printRegistrationResult(w, r, done)
				if e == lifecycle.Disable && r.Tombstone == nil {
					fmt.Fprintf(a.stderr, "to re-enable it: muster token issue, then muster-host enrol --again on the machine; other options: muster explain machine %s\n", machineRef(r))
				}
			})
		}),
	}
}

// eventForVerb returns the lifecycle event for a verb. It panics if the transition
// table has no such verb.
func eventForVerb(on lifecycle.Subject, verb string) api.Event {
	i, ok := lifecycle.ByVerb(on, verb)
	if !ok {
		must(fmt.Errorf("%s have no event %q", on, verb))
	}
	return i.Event
}

func (a *app) registrationHistory() *cobra.Command {
	return &cobra.Command{
		Use:   "history MACHINE",
		Short: "Show a machine's state history",
		Long: `Show the states that a machine has been in, how long each lasted, and who or what
caused it. The history comes from the audit log, so it outlives the registration.
Identify a deleted machine by its full UUID or, if it was a node, by the hostname or
UUID prefix in "muster node ls --all".`,
		Example: `  muster registration history 8CX2P53
  muster registration history 4c4c4544-0043-5810-8032-b8c04f503533 -o json`,
		Annotations: trait.Set(trait.Watchable),
		RunE: withResolved(a, findHistoricalUUID, func(c *cobra.Command, f fleet, uuid string) error {
			ps, err := f.RegistrationHistory(c.Context(), uuid)
			if err != nil {
				return err
			}
			return a.printResult(nonNil(ps), func(w io.Writer) {
				rows := make([][]string, len(ps))
				for i, p := range ps {
					rows[i] = []string{sanitize(cmp.Or(string(p.State), "deleted")), p.Since.UTC().Format(time.DateTime), a.formatElapsed(p.Since, p.Until), sanitize(string(p.Event)), a.formatActor(c.Context(), f, p.By), orDash(p.Reason)}
				}
				printTable(w, []string{"STATE", "SINCE (UTC)", "DURATION", "EVENT", "BY", "REASON"}, rows)
			})
		}),
	}
}
