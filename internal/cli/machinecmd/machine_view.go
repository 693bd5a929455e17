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
)

// listMachineViews returns every server that matches filter.
func listMachineViews(ctx context.Context, f api.StatusService, filter api.MachineViewFilter) ([]api.MachineView, error) {
	views := []api.MachineView{}
	for filter.Limit = api.MaxPageSize; ; {
		page, err := f.MachineViews(ctx, filter)
		if err != nil {
			return nil, err
		}
		views = append(views, page.Items...)
		if filter.After = page.Next; filter.After == "" {
			return views, nil
		}
	}
}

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

func printMachineViews(a *cmdutil.App, w io.Writer, views []api.MachineView) {
	if len(views) == 0 {
		fmt.Fprintln(a.Stderr, "no machines found")
		return
	}
	rows := make([][]string, len(views))
	for i, v := range views {
		var boot api.BootRecord
		if len(v.Boots) > 0 {
			boot = api.BootRecord{State: v.Boots[0].State, Mode: v.Boots[0].Mode, RescueUntil: v.Boots[0].RescueUntil}
		}
		node := api.Node{Held: v.NodeHeld}
		if !v.LastLinked.IsZero() {
			node.Link = &api.NodeLink{Linked: v.Connected, LastLinked: v.LastLinked}
		}
		rows[i] = []string{
			cmdutil.OrDash(v.Name), cmdutil.OrDash(v.Serial), display.Clean(string(v.Status)), describeBoot(a, boot), cmdutil.OrDash(v.Address), cmdutil.OrDash(v.Image), formatLink(a, node), a.RelativeTime(&v.LastSeen),
			cmdutil.OrDash(string(v.Registration)), cmdutil.OrDash(v.UUID), cmdutil.OrDash(v.NodeID), cmdutil.OrDash(strings.Join(v.MACs, ",")), cmdutil.OrDash(v.Product), cmdutil.OrDash(cmdutil.FormatLabels(v.Labels)),
		}
	}
	a.PrintWideTable(w, []string{
		"NAME", "SERIAL", "STATUS", "BOOT", "ADDRESS", "IMAGE", "AGENT", "SEEN",
		"REGISTRATION", "UUID", "NODE", "MAC", "PRODUCT", "LABELS",
	}, 6, rows)
}

// describeBoot returns the state of a boot record, or its mode during a rescue.
func describeBoot(a *cmdutil.App, r api.BootRecord) string {
	if r.Mode == api.RescueMode {
		return bootcmd.FormatBootMode(a, r)
	}
	return cmp.Or(bootcmd.FormatBootState(a, r.State), "-")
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
		return "unknown (see muster power status " + id + ")"
	}
	return display.Clean(string(p.State)) + " (observed " + a.RelativeTime(&p.ObservedAt) + ")"
}

func printMachineView(a *cmdutil.App, w io.Writer, v api.MachineDetail, power string) {
	r, n, m := cmdutil.OrZero(v.RegistrationRecord), cmdutil.OrZero(v.Node), cmdutil.OrZero(v.Identity)
	var boots []string
	for _, b := range v.BootRecords {
		boots = append(boots, strings.TrimSpace(describeBoot(a, b)+" "+b.MAC+" "+b.Address))
	}
	registration, nodeState, connection := "none", "none", ""
	if v.RegistrationRecord != nil {
		registration = formatRegistrationState(a, r.State)
		if r.EnrollmentMethod != "" {
			registration += " (enrollment method: " + display.Clean(string(r.EnrollmentMethod)) + ")"
		}
	}
	if v.Node != nil {
		nodeState = fmt.Sprintf("%s %s (policy: %s)", display.Clean(string(n.State)), n.ID, formatNodePolicy(n, r.Tombstone))
		connection = "never connected"
	}
	if n.SendsOnlyHeartbeats() {
		connection = "sends only heartbeats (last " + a.RelativeTime(n.LastSeen) + ")"
	} else if n.Link != nil {
		connection = fmt.Sprintf("%s (version %s, generation %d)", formatLink(a, n), cmdutil.OrDash(n.Link.Version), n.Link.CurrentGeneration)
	}
	a.PrintFields(w,
		"name", display.Clean(v.Name),
		"status", display.Clean(string(v.Status)),
		"power", power,
		"product", display.Clean(strings.TrimSpace(v.Vendor+" "+v.Product)),
		"serial", display.Clean(v.Serial),
		"uuid", v.UUID,
		"machine id", m.ID,
		"mac", display.Clean(strings.Join(v.MACs, ", ")),
		"disks", display.Clean(strings.Join(m.Disks, ", ")),
		"registration", registration,
		"survey error", display.Clean(r.SurveyError),
		"setup error", display.Clean(r.LastSetupError),
		"boot", cmp.Or(strings.Join(boots, ", "), "none"),
		"image", display.Clean(v.Image),
		"node", nodeState,
		"agent", connection,
		"boot bus", display.Clean(r.DisconnectReason),
		"labels", display.Clean(cmdutil.FormatLabels(n.Labels)),
		"seen", a.RelativeTime(&v.LastSeen),
		"conflicts with", m.Incumbent,
		"source", display.Clean(strings.TrimSpace(m.BootMAC+" "+m.Source)),
		"key", display.Clean(m.KeyID),
		"case", m.Case,
		"reason", display.Clean(m.Reason),
		"conflicting machines", strings.Join(m.ConflictingMachines, ", "),
		"note", display.Clean(strings.TrimSpace(m.Note+" "+n.Note)),
	)
	printInventoryWarnings(a, w, r.Warnings)
	warnClockSkew(a, w, n.Link)
	if x := v.Expected; x != nil {
		fmt.Fprintln(w)
		a.PrintFields(w, "imported", a.RelativeTime(&x.ImportedAt)+" by "+display.Clean(x.ImportedBy), "hostname", display.Clean(x.Hostname), "labels", display.Clean(cmdutil.FormatLabels(x.Labels)),
			"pool", display.Clean(strings.TrimSpace(string(x.Pool)+" "+x.Layout)), "note", display.Clean(x.Note))
	}
	printTombstone(a, w, r.Tombstone)
	for _, verb := range m.Actions {
		fmt.Fprintf(w, "muster machine %s %s\n", verb, m.ID)
	}
}

func printInventoryWarnings(a *cmdutil.App, w io.Writer, warnings []api.InventoryWarning) {
	for _, warning := range warnings {
		a.Warn(w, "%s", display.Clean(warning.String()))
	}
}
