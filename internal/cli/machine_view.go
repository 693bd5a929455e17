package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"muster.internal/api"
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

func valueOrZero[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}

// findMachineView returns the server that ref names.
func findMachineView(ctx context.Context, f api.Fleet, ref string) (api.MachineDetail, error) {
	d, err := f.MachineView(ctx, ref)
	switch {
	case api.IsCode(err, api.CodeNotFound):
		err = withHint(err, listMachinesHint)
	case api.IsCode(err, api.CodeInvalid):
		err = withHint(usagef("%v", err), "muster machine ls -o wide")
	}
	return d, err
}

func (a *app) printMachineViews(w io.Writer, views []api.MachineView) {
	if len(views) == 0 {
		fmt.Fprintln(a.stderr, "no machines found")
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
			orDash(v.Name), orDash(v.Serial), sanitize(string(v.Status)), a.describeBoot(boot), orDash(v.Address), orDash(v.Image), a.formatLink(node), a.relativeTime(&v.LastSeen),
			orDash(string(v.Registration)), orDash(v.UUID), orDash(v.NodeID), orDash(strings.Join(v.MACs, ",")), orDash(v.Product), orDash(formatLabels(v.Labels)),
		}
	}
	a.printWideTable(w, []string{
		"NAME", "SERIAL", "STATUS", "BOOT", "ADDRESS", "IMAGE", "AGENT", "SEEN",
		"REGISTRATION", "UUID", "NODE", "MAC", "PRODUCT", "LABELS",
	}, 6, rows)
}

// describeBoot returns the state of a boot record, or its mode during a rescue.
func (a *app) describeBoot(r api.BootRecord) string {
	if r.Mode == api.RescueMode {
		return a.formatBootMode(r)
	}
	return cmp.Or(a.formatBootState(r.State), "-")
}

// describeLastPower returns the last reading of a machine's BMC. It returns "" if there is no BMC,
// or the request fails.
func (a *app) describeLastPower(ctx context.Context, f api.Fleet, id string) string {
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
	return sanitize(string(p.State)) + " (observed " + a.relativeTime(&p.ObservedAt) + ")"
}

func (a *app) printMachineView(w io.Writer, v api.MachineDetail, power string) {
	r, n, m := valueOrZero(v.RegistrationRecord), valueOrZero(v.Node), valueOrZero(v.Identity)
	var boots []string
	for _, b := range v.BootRecords {
		boots = append(boots, strings.TrimSpace(a.describeBoot(b)+" "+b.MAC+" "+b.Address))
	}
	registration, nodeState, connection := "none", "none", ""
	if v.RegistrationRecord != nil {
		registration = a.formatRegistrationState(r.State)
		if r.EnrollmentMethod != "" {
			registration += " (enrollment method: " + sanitize(string(r.EnrollmentMethod)) + ")"
		}
	}
	if v.Node != nil {
		nodeState = fmt.Sprintf("%s %s (policy: %s)", sanitize(string(n.State)), n.ID, formatNodePolicy(n, r.Tombstone))
		connection = "never connected"
	}
	if n.SendsOnlyHeartbeats() {
		connection = "sends only heartbeats (last " + a.relativeTime(n.LastSeen) + ")"
	} else if n.Link != nil {
		connection = fmt.Sprintf("%s (version %s, generation %d)", a.formatLink(n), orDash(n.Link.Version), n.Link.CurrentGeneration)
	}
	a.printFields(w,
		"name", sanitize(v.Name),
		"status", sanitize(string(v.Status)),
		"power", power,
		"product", sanitize(strings.TrimSpace(v.Vendor+" "+v.Product)),
		"serial", sanitize(v.Serial),
		"uuid", v.UUID,
		"machine id", m.ID,
		"mac", sanitize(strings.Join(v.MACs, ", ")),
		"disks", sanitize(strings.Join(m.Disks, ", ")),
		"registration", registration,
		"survey error", sanitize(r.SurveyError),
		"setup error", sanitize(r.LastSetupError),
		"boot", cmp.Or(strings.Join(boots, ", "), "none"),
		"image", sanitize(v.Image),
		"node", nodeState,
		"agent", connection,
		"boot bus", sanitize(r.DisconnectReason),
		"labels", sanitize(formatLabels(n.Labels)),
		"seen", a.relativeTime(&v.LastSeen),
		"conflicts with", m.Incumbent,
		"source", sanitize(strings.TrimSpace(m.BootMAC+" "+m.Source)),
		"key", sanitize(m.KeyID),
		"case", m.Case,
		"reason", sanitize(m.Reason),
		"conflicting machines", strings.Join(m.ConflictingMachines, ", "),
		"note", sanitize(strings.TrimSpace(m.Note+" "+n.Note)),
	)
	a.printInventoryWarnings(w, r.Warnings)
	a.warnClockSkew(w, n.Link)
	if x := v.Expected; x != nil {
		fmt.Fprintln(w)
		a.printFields(w, "imported", a.relativeTime(&x.ImportedAt)+" by "+sanitize(x.ImportedBy), "hostname", sanitize(x.Hostname), "labels", sanitize(formatLabels(x.Labels)),
			"pool", sanitize(strings.TrimSpace(string(x.Pool)+" "+x.Layout)), "note", sanitize(x.Note))
	}
	a.printTombstone(w, r.Tombstone)
	for _, verb := range m.Actions {
		fmt.Fprintf(w, "muster machine %s %s\n", verb, m.ID)
	}
}

func (a *app) printInventoryWarnings(w io.Writer, warnings []api.InventoryWarning) {
	for _, warning := range warnings {
		a.warn(w, "%s", sanitize(warning.String()))
	}
}
