package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/burnin"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/status"
)

// A wholeMachine is a machine with the complete records of its registration and node.
type wholeMachine struct {
	api.MachineDetail
	Node       *api.NodeDetail     `json:"node,omitempty"`
	Software   api.SoftwareSummary `json:"software,omitzero"`
	Conditions []api.Condition     `json:"conditions,omitempty"`
	BurnIn     *api.BurnIn         `json:"burn_in,omitempty"`
}

func machineShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show MACHINE",
		Short: "Show a machine's state, load, disks and placements",
		Long: `Show what is known about a machine: its hardware, registration, setup and boot records
and, for a node, its agent, load, disks and placements. For a machine in conflict, shows the
reason and the commands that resolve it. A forgotten machine is shown as its last node.
-o wide adds the IDs and states of its records.

In JSON and YAML, the records are under "registration", "node", "identity", "boot_records"
and "expected".`,
		Example: `  muster machine show web1
  muster machine show 52:54:00:77:00:66 -o json`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, findWholeMachine, func(c *cobra.Command, f cmdutil.Fleet, m wholeMachine) error {
			return a.PrintResult(m, func(w io.Writer) {
				power := describeLastPower(c.Context(), a, f, m.PowerID())
				policyChange := describePolicyChange(c.Context(), f, m.MachineView)
				printMachine(a, w, m, power, policyChange)
				// A machine in its first network boot has little to show, so say why. With a nil last argument,
				// find.Lacking returns an error only for such a machine.
				if booting := find.Lacking(c.Context(), f, m.MachineView, nil); booting != nil {
					cmdutil.PrintLines(a.Stderr, "", "\n"+booting.Error()+"\n"+a.HintFor(booting))
				}
			})
		}),
	}
}

// findWholeMachine returns the machine that ref names, with its complete registration, conditions, node,
// burn-in and software summary, as far as they exist.
func findWholeMachine(ctx context.Context, f api.Fleet, ref string) (m wholeMachine, err error) {
	if m.MachineDetail, err = find.Machine(ctx, f, ref); err != nil {
		return m, err
	}
	if m.RegistrationRecord != nil {
		if *m.RegistrationRecord, err = f.Registration(ctx, m.ServerUUID); err != nil {
			return m, err
		}
		found, err := f.MachineConditions(ctx, m.ServerUUID)
		if err != nil {
			return m, err
		}
		m.Conditions = found.Conditions
	}
	if m.NodeID != "" {
		node, err := f.Node(ctx, m.NodeID)
		if err != nil {
			return m, err
		}
		m.Node = &node
	}
	if m.RegistrationRecord != nil {
		if burnIn, err := f.BurnIn(ctx, m.ServerUUID); err == nil {
			m.BurnIn = &burnIn
		} else if !api.IsCode(err, api.CodeNotFound) {
			return m, err
		}
	}
	if m.Kernel != "" { // The node has reported its software.
		software, err := f.NodeSoftware(ctx, m.NodeID)
		if err != nil {
			return m, err
		}
		m.Software = software.SoftwareSummary
	}
	return m, nil
}

// describeLastPower describes the power state that was last read from a machine's BMC. It returns "" if
// the machine has no BMC, or if the request fails.
func describeLastPower(ctx context.Context, a *cmdutil.App, f api.Fleet, id string) string {
	if id == "" {
		return ""
	}
	p, err := f.MachinePower(ctx, id)
	if err != nil {
		return ""
	}
	switch {
	case p.BMC == nil && p.Account != nil && p.Account.Username != "":
		return "not controlled yet (see muster machine power status " + id + ")"
	case p.BMC == nil:
		return ""
	case p.State == api.PowerUnknown:
		return "unknown (see muster machine power status " + id + ")"
	}
	return display.Clean(string(p.State)) + " (observed " + a.RelativeTime(&p.ObservedAt) + ")"
}

// printMachine prints the output of "machine show". power describes the machine's power state, and
// policyChange says who cordoned or drained it. Either may be empty.
func printMachine(a *cmdutil.App, w io.Writer, v wholeMachine, power, policyChange string) {
	registration := cmdutil.OrZero(v.RegistrationRecord)
	node := cmdutil.OrZero(v.Node)
	identity := cmdutil.OrZero(v.Identity)

	// Begin with one list of fields from all the records that the machine has.
	idName, id := "uuid", status.FullID(&v.MachineView)
	if id != v.UUID {
		idName = "id"
	}
	fields := []any{
		"name", v.Name,
		"status", statusLabel(v.MachineView),
		"why", policyChange,
		"power", power,
		"product", strings.TrimSpace(v.Vendor + " " + v.Product),
		"serial", v.Serial,
		idName, id,
		"mac", strings.Join(v.MACs, ", "),
		"address", v.Address,
		"image", cmp.Or(v.RunningImage, v.Image),
	}
	for _, b := range v.BootRecords {
		if b.Mode == api.RescueMode {
			fields = append(fields, "next boot", describeBoot(a, b))
		}
	}
	if v.RunningImage != "" && v.Image != v.RunningImage {
		fields = append(fields, "assigned image", v.Image)
	}
	if v.RegistrationRecord != nil {
		fields = append(fields, registrationFields(a, registration)...)
	}
	if v.Node != nil {
		fields = append(fields, nodeFields(a, node)...)
	}
	if v.NodeState == api.NodeDecommissioned {
		fields = append(fields, "offered labels", cmdutil.FormatLabels(identity.Kept.Labels))
	}
	if b := v.BurnIn; b != nil {
		fields = append(fields, "burn-in", burnin.Label(*b).Text+": "+burnin.Summary(*b))
	}
	if v.Software.ListDigest != "" {
		fields = append(fields, softwareFields(v.Software)...)
	}
	if identity.State == api.MachineConflict {
		fields = append(fields, "conflicts with", identity.Incumbent,
			"source", strings.TrimSpace(identity.BootMAC+" "+identity.Source),
			"disks", strings.Join(identity.Disks, ", "))
	}
	if a.Output == "wide" {
		fields = append(fields, recordFields(a, v)...)
	}
	a.PrintFields(w, append(fields, "case", identity.Case, "reason", identity.Reason,
		"conflicting machines", strings.Join(identity.ConflictingMachines, ", "), "seen", v.LastSeen, "note", identity.Note)...)

	// Then print what "muster machine import" recorded about the machine, any problems, and the tables.
	if x := v.Expected; x != nil {
		fmt.Fprintln(w)
		a.PrintFields(w, "imported", a.RelativeTime(&x.ImportedAt)+" by "+x.ImportedBy, "hostname", x.Hostname,
			"labels", cmdutil.FormatLabels(x.Labels), "pool", strings.TrimSpace(string(x.Pool)+" "+x.Layout), "note", x.Note)
		if x.ServerUUID == "" {
			fmt.Fprintln(w, "\nits hardware is unchecked until it registers, even if its BMC is confirmed")
		}
	}
	printConditionSummary(a, w, v.Conditions)
	printInventoryWarnings(a, w, registration.Warnings)
	printTombstone(a, w, cmp.Or(node.Expunged, registration.Tombstone))
	for _, verb := range identity.Actions {
		fmt.Fprintf(w, "muster %s %s\n", lifecycle.Command(lifecycle.Machines, verb), identity.ID)
	}
	// A node has its own table of disks, so the disks from before its setup matter only for a new setup.
	showDisks := v.Node == nil || registration.State == api.AwaitingSetup || registration.State == api.SettingUp
	printRegistration(a, w, registration, status.Argument(&v.MachineView, registration.Serial), showDisks)
	if v.Node != nil {
		printNode(a, w, node)
	}
}

// recordFields returns the fields that -o wide adds: the IDs and states of a machine's underlying records.
func recordFields(a *cmdutil.App, v wholeMachine) []any {
	r, m := cmdutil.OrZero(v.RegistrationRecord), cmdutil.OrZero(v.Identity)
	var boots []string
	for _, b := range v.BootRecords {
		addresses := cmdutil.Plain(strings.TrimRight(" "+b.MAC+" "+b.AssignedAddress(), " "))
		boots = append(boots, string(a.Cell(describeBoot(a, b))+addresses))
	}
	fields := []any{"machine id", m.ID, "boot", cmdutil.Styled(strings.Join(boots, ", ")), "registration", r.State,
		"key", cmp.Or(r.BoundKeyID, m.KeyID)}
	if status.FullID(&v.MachineView) != v.UUID {
		fields = append(fields, "uuid", v.UUID)
	}
	if r.SetupAttempt > 0 {
		fields = append(fields, "setup", fmt.Sprintf("attempt %d", r.SetupAttempt), "operation", r.OperationID)
	}
	if d := v.Node; d != nil {
		fields = append(fields, "node", d.ID, "policy", formatNodePolicy(d.Node, d.Expunged != nil),
			"state", a.Cell(d.State)+modulecmd.HeldSuffix(a, d.Held))
		if d.Link != nil {
			fields = append(fields, "generation", d.Link.CurrentGeneration)
		}
	}
	return fields
}

func registrationFields(a *cmdutil.App, r api.Registration) []any {
	fields := []any{"enrolled by", r.EnrollmentMethod, "disconnected", r.DisconnectReason}
	if r.SetupDeadline != nil {
		fields = append(fields, "deadline", r.SetupDeadline)
	}
	if p := r.RootPassword; p != nil {
		password := fmt.Sprintf("set %s by %s", a.RelativeTime(&p.SetAt), p.SetBy)
		if p.FetchedAt != nil {
			password += ", fetched " + a.RelativeTime(p.FetchedAt)
		}
		fields = append(fields, "root password", password)
	}
	return fields
}

func nodeFields(a *cmdutil.App, d api.NodeDetail) []any {
	// The labels and the reserved capacity of a decommissioned node no longer apply.
	if d.State == api.NodeDecommissioned {
		d.Labels, d.Reservoir = nil, module.Capacity{}
	}
	fields := []any{"created", d.CreatedAt}
	switch {
	case d.SendsOnlyHeartbeats():
		fields = append(fields, "agent", "sends only heartbeats (last "+a.Cell(d.LastSeen)+")")
	case d.Link == nil:
		fields = append(fields, "agent", "never connected")
	default:
		fields = append(fields, "agent", formatLink(a, d.Node), "version", d.Link.Version, "shared data", d.SharedData())
	}
	return append(fields, "boots from", d.BootSources(), "overlay", d.Overlay.String(), "labels", cmdutil.FormatLabels(d.Labels),
		"reserved", display.Capacity(d.Reservoir))
}

func printInventoryWarnings(a *cmdutil.App, w io.Writer, warnings []api.InventoryWarning) {
	for _, warning := range warnings {
		a.Warn(w, "%s", warning.String())
	}
}

// printRegistration prints what keeps a machine from being approved, or how to approve it. With showDisks,
// it also prints the disks that the machine has reported. machineRef names the machine in suggested commands.
func printRegistration(a *cmdutil.App, w io.Writer, r api.Registration, machineRef string, showDisks bool) {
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
		fmt.Fprintf(a.Stderr, "\nfor the next steps: muster boot explain %s\n", machineRef)
	} else if showDisks && len(r.Disks) > 0 {
		fmt.Fprintln(w)
		printDisks(a, w, r.Disks, r.ServerUUID)
	} else if r.State == api.AwaitingSetup {
		fmt.Fprintln(w, "its disks have not been surveyed yet, so it cannot be approved")
	}
	if r.State == api.AwaitingSetup && r.DisconnectReason != "" {
		fmt.Fprintln(a.Stderr, "\nthe machine cannot be approved until it reconnects; "+
			"it does so within a minute of its booter coming back, or when you reboot it")
	} else if r.State == api.AwaitingSetup && r.SurveyedAt != nil {
		fmt.Fprintf(a.Stderr, "\nto approve it: muster machine approve %s\n", machineRef)
	}
}

// printTombstone prints who expunged a machine and why, and which booters have
// confirmed that they know of the expunge. It prints nothing if x is nil.
func printTombstone(a *cmdutil.App, w io.Writer, x *api.Expunged) {
	if x == nil {
		return
	}
	fmt.Fprintln(w, a.Colorize(cmdutil.Red, explain.Tombstone(*x, a.RelativeTime)))
	if confirmations := explain.BooterConfirmations(x.Booters, a.RelativeTime); confirmations != "" {
		fmt.Fprintln(w, display.Clean(confirmations))
	}
}
