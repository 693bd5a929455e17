package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/bootcmd"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

// findMachineView returns the server that ref names.
func findMachineView(ctx context.Context, f api.Fleet, ref string) (api.MachineDetail, error) {
	d, err := f.MachineView(ctx, ref)
	switch {
	case api.IsCode(err, api.CodeNotFound):
		err = cmdutil.WithHint(err, listMachinesHint)
	case api.IsCode(err, api.CodeInvalid):
		err = cmdutil.WithHint(cmdutil.Usagef("%v", err), "muster machine ls -o wide")
	}
	return d, err
}

func printMachineViews(a *cmdutil.App, views []api.MachineView) error {
	return cmdutil.List[api.MachineView]{
		Columns: []string{"NAME", "SERIAL", "STATUS", "BOOT", "ADDRESS", "IMAGE", "AGENT", "SEEN"},
		Wide:    []string{"REGISTRATION", "UUID", "NODE", "MAC", "PRODUCT", "LABELS"},
		Row: func(v api.MachineView) []any {
			var boot api.BootRecord
			if len(v.Boots) > 0 {
				boot = api.BootRecord{State: v.Boots[0].State, Mode: v.Boots[0].Mode, RescueUntil: v.Boots[0].RescueUntil}
			}
			node := api.Node{Held: v.NodeHeld}
			if !v.LastLinked.IsZero() {
				node.Link = &api.NodeLink{Linked: v.Connected, LastLinked: v.LastLinked}
			}
			return []any{
				v.Name, v.Serial, v.Status, describeBoot(a, boot), v.Address, v.Image, formatLink(a, node), v.LastSeen,
				v.Registration, v.UUID, v.NodeID, strings.Join(v.MACs, ","), v.Product, cmdutil.FormatLabels(v.Labels),
			}
		},
		Empty: "no machines found",
	}.Print(a, views)
}

// describeBoot returns the state of a boot record, or its mode during a rescue.
func describeBoot(a *cmdutil.App, r api.BootRecord) display.Label {
	if r.Mode == api.RescueMode {
		return bootcmd.BootMode(a, r)
	}
	return display.State(r.State)
}

// describeLastPower returns the last reading of a machine's BMC. It returns "" if there is no BMC,
// or the request fails.
func describeLastPower(ctx context.Context, a *cmdutil.App, f api.Fleet, id string) string {
	if id == "" {
		return ""
	}
	p, err := f.MachinePower(ctx, id)
	switch {
	case err != nil || p.BMC == nil:
		return ""
	case p.State == api.PowerUnknown:
		return "unknown (see muster machine power status " + id + ")"
	}
	return display.Clean(string(p.State)) + " (observed " + a.RelativeTime(&p.ObservedAt) + ")"
}

func printMachineView(a *cmdutil.App, w io.Writer, v api.MachineDetail, power string) {
	r, n, m := cmdutil.OrZero(v.RegistrationRecord), cmdutil.OrZero(v.Node), cmdutil.OrZero(v.Identity)
	var boots []string
	for _, b := range v.BootRecords {
		boots = append(boots, string(a.Cell(describeBoot(a, b))+cmdutil.Plain(strings.TrimRight(" "+b.MAC+" "+b.Address, " "))))
	}
	registration, nodeState, connection := cmdutil.Plain("none"), "none", cmdutil.Plain("")
	if v.RegistrationRecord != nil {
		registration = a.Cell(display.State(r.State))
		if r.EnrollmentMethod != "" {
			registration += " (enrollment method: " + a.Cell(r.EnrollmentMethod) + ")"
		}
	}
	if v.Node != nil {
		nodeState = fmt.Sprintf("%s %s (policy: %s)", display.Clean(string(n.State)), n.ID, formatNodePolicy(n, r.Tombstone))
		connection = "never connected"
	}
	if n.SendsOnlyHeartbeats() {
		connection = "sends only heartbeats (last " + a.Cell(n.LastSeen) + ")"
	} else if n.Link != nil {
		connection = formatLink(a, n) + cmdutil.Plain(fmt.Sprintf(" (version %s, generation %d)", cmp.Or(n.Link.Version, "-"), n.Link.CurrentGeneration))
	}
	a.PrintFields(w,
		"name", v.Name,
		"status", v.Status,
		"power", power,
		"product", strings.TrimSpace(v.Vendor+" "+v.Product),
		"serial", v.Serial,
		"uuid", v.UUID,
		"machine id", m.ID,
		"mac", strings.Join(v.MACs, ", "),
		"disks", strings.Join(m.Disks, ", "),
		"registration", registration,
		"survey error", r.SurveyError,
		"setup error", r.LastSetupError,
		"boot", cmdutil.Styled(cmp.Or(strings.Join(boots, ", "), "none")),
		"image", v.Image,
		"node", nodeState,
		"agent", connection,
		"boot bus", r.DisconnectReason,
		"labels", cmdutil.FormatLabels(n.Labels),
		"seen", v.LastSeen,
		"conflicts with", m.Incumbent,
		"source", strings.TrimSpace(m.BootMAC+" "+m.Source),
		"key", m.KeyID,
		"case", m.Case,
		"reason", m.Reason,
		"conflicting machines", strings.Join(m.ConflictingMachines, ", "),
		"note", strings.TrimSpace(m.Note+" "+n.Note),
	)
	printInventoryWarnings(a, w, r.Warnings)
	warnClockSkew(a, w, n.Link)
	if x := v.Expected; x != nil {
		fmt.Fprintln(w)
		a.PrintFields(w, "imported", a.RelativeTime(&x.ImportedAt)+" by "+x.ImportedBy, "hostname", x.Hostname, "labels", cmdutil.FormatLabels(x.Labels),
			"pool", strings.TrimSpace(string(x.Pool)+" "+x.Layout), "note", x.Note)
	}
	printTombstone(a, w, r.Tombstone)
	for _, verb := range m.Actions {
		fmt.Fprintf(w, "muster %s %s\n", lifecycle.Command(lifecycle.Machines, verb), m.ID)
	}
}

func printInventoryWarnings(a *cmdutil.App, w io.Writer, warnings []api.InventoryWarning) {
	for _, warning := range warnings {
		a.Warn(w, "%s", warning.String())
	}
}
