package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// A machineView joins everything that is known about one server. Any part may be
// missing: a server that has only asked to boot has nothing but a boot record.
type machineView struct {
	Name string `json:"name"`
	// Status summarizes the states of the machine's node, registration and boot record
	// in one word.
	Status string `json:"status"`
	// Image is the image that the machine is assigned to boot.
	Image string `json:"image,omitempty"`
	*api.Machine
	Registration *api.Registration    `json:"registration,omitempty"`
	BootRecords  []api.BootRecord     `json:"boot_records,omitempty"`
	Node         *api.Node            `json:"node,omitempty"`
	Expected     *api.ExpectedMachine `json:"expected,omitempty"`
}

// listMachineViews returns every server, sorted by name. It makes one list call per
// kind of record.
func listMachineViews(ctx context.Context, f api.Fleet) ([]machineView, error) {
	machines, err := allMachines(ctx, f, "")
	if err != nil {
		return nil, err
	}
	registrations, err := allRegistrations(ctx, f, "")
	if err != nil {
		return nil, err
	}
	records, err := allBootRecords(ctx, f, "")
	if err != nil {
		return nil, err
	}
	nodes, err := f.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	imported, err := f.ExpectedMachines(ctx)
	if err != nil {
		return nil, err
	}
	return joinMachineViews(machines, registrations, records, nodes, imported), nil
}

// joinMachineViews groups records by the server that they describe.
func joinMachineViews(machines []api.Machine, registrations []api.Registration, records []api.BootRecord, nodes []api.Node, imported []api.ExpectedMachine) []machineView {
	var views []*machineView
	byUUID, byMAC := map[string]*machineView{}, map[string]*machineView{}
	// viewFor returns the view found, or a new one, and gives it the MAC addresses that
	// no other view has. Registrations come first, so a conflicting machine cannot take
	// theirs.
	viewFor := func(found *machineView, macs ...string) *machineView {
		if found == nil {
			found = &machineView{}
			views = append(views, found)
		}
		for _, mac := range macs {
			if byMAC[mac] == nil {
				byMAC[mac] = found
			}
		}
		return found
	}
	for _, r := range registrations {
		v := viewFor(nil, r.MACs...)
		v.Registration, byUUID[r.ServerUUID] = &r, v
	}
	for _, m := range machines {
		viewFor(byUUID[m.ServerUUID], append([]string{m.BootMAC}, m.MACs...)...).Machine = &m
	}
	for _, n := range nodes { // oldest first, so a machine ends up with its newest node
		if v := byUUID[n.ServerUUID]; v != nil {
			v.Node = &n
		}
	}
	for _, x := range imported {
		viewFor(byUUID[x.ServerUUID], x.MACs...).Expected = &x
	}
	for _, r := range records {
		v := cmp.Or(byUUID[r.ServerUUID], byMAC[r.MAC])
		if v == nil && r.State == api.BootDecommissioned {
			continue // boot records outlive their machines
		}
		v = viewFor(v)
		v.BootRecords = append(v.BootRecords, r)
	}
	sorted := make([]machineView, len(views))
	for i, v := range views {
		v.Name = firstNonEmpty(v.hostname(), v.serial(), v.registration().ServerUUID, v.bootRecord().MAC, v.evidence().ID, v.expected().ID)
		v.Status = v.summarizeStatus()
		if image := cmp.Or(v.bootRecord().AssignedImage, v.registration().AssignedImage); image != nil {
			v.Image = image.Name
		}
		sorted[i] = *v
	}
	slices.SortStableFunc(sorted, func(x, y machineView) int { return strings.Compare(x.Name, y.Name) })
	return sorted
}

func valueOrZero[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}

func (v machineView) evidence() api.Machine          { return valueOrZero(v.Machine) }
func (v machineView) registration() api.Registration { return valueOrZero(v.Registration) }
func (v machineView) node() api.Node                 { return valueOrZero(v.Node) }
func (v machineView) expected() api.ExpectedMachine  { return valueOrZero(v.Expected) }

// bootRecord returns the machine's boot record: the enrolled one, if it has several.
func (v machineView) bootRecord() api.BootRecord {
	if len(v.BootRecords) == 0 {
		return api.BootRecord{}
	}
	return v.BootRecords[max(0, slices.IndexFunc(v.BootRecords, func(r api.BootRecord) bool { return r.State == api.Enrolled }))]
}

func (v machineView) hostname() string {
	return firstNonEmpty(v.registration().Hostname, v.node().Hostname, v.expected().Hostname)
}

func (v machineView) serial() string {
	return firstNonEmpty(v.registration().Serial, v.evidence().Serial, v.expected().Serial, v.bootRecord().ServiceTag)
}

func (v machineView) macs() []string {
	macs := slices.Concat(v.registration().MACs, v.evidence().MACs, v.expected().MACs)
	for _, r := range v.BootRecords {
		macs = append(macs, r.MAC)
	}
	slices.Sort(macs)
	return slices.Compact(macs)
}

// lastSeen returns the time of the machine's latest contact, or the zero time.
func (v machineView) lastSeen() time.Time {
	return slices.MaxFunc([]time.Time{v.registration().LastSeen, v.evidence().LastSeen, valueOrZero(v.node().LastSeen), valueOrZero(v.bootRecord().LastSeen)}, time.Time.Compare)
}

// summarizeStatus returns the most informative state among the machine's node,
// registration and boot record.
func (v machineView) summarizeStatus() string {
	r, n := v.registration(), v.node()
	switch {
	case v.evidence().State == api.MachineConflict:
		return string(api.MachineConflict)
	case r.Tombstone != nil:
		return string(api.PolicyExpunged)
	case r.State == api.AwaitingSetup && r.LastSetupError != "":
		return "setup_failed"
	case r.State == api.Disabled && n.State == api.NodeDecommissioned:
		return string(n.State)
	case r.State == api.Approved && v.Node != nil:
		if n.Policy == api.PolicyInService || n.State == api.NodeQuiesced {
			return string(n.State)
		}
		return string(n.Policy)
	}
	return firstNonEmpty(string(r.State), string(v.bootRecord().State), string(v.evidence().State), string(stateExpected))
}

// findMachineView returns the server that ref names. As in the other machine
// commands, a machine in conflict wins over the one whose identity it claims.
func findMachineView(ctx context.Context, f api.Fleet, ref string) (machineView, error) {
	views, err := listMachineViews(ctx, f)
	if err != nil {
		return machineView{}, err
	}
	identity, notFound := findMachine(ctx, f, ref)
	if notFound != nil && !api.IsCode(notFound, api.CodeNotFound) {
		return machineView{}, notFound
	}
	mac, _ := api.ParseMAC(ref)
	views = slices.DeleteFunc(views, func(v machineView) bool {
		if notFound == nil {
			return v.evidence().ID != identity.ID
		}
		aliases := []string{v.Name, v.serial(), v.registration().ServerUUID, v.node().ID, v.expected().ID, v.expected().Hostname, v.bootRecord().Address}
		return !slices.Contains(v.macs(), mac) && !slices.ContainsFunc(aliases, func(name string) bool { return strings.EqualFold(name, ref) })
	})
	switch {
	case len(views) > 1:
		return machineView{}, &hintError{usagef("%q matches %d machines; use a UUID or MAC address", ref, len(views)), "muster machine ls -o wide"}
	case len(views) == 0:
		return machineView{}, cmp.Or[error](notFound, api.Problemf(api.CodeNotFound, "machine %q not found", ref))
	}
	v := views[0]
	if v.Machine != nil { // the list omits the machines that conflict with this one
		if identity, err = f.Machine(ctx, v.Machine.ID); err != nil {
			return v, err
		}
		v.Machine = &identity
	}
	return v, nil
}

func (a *app) printMachineViews(w io.Writer, views []machineView) {
	if len(views) == 0 {
		fmt.Fprintln(a.stderr, "no machines found")
		return
	}
	rows := make([][]string, len(views))
	for i, v := range views {
		r, boot, seen := v.registration(), v.bootRecord(), v.lastSeen()
		rows[i] = []string{
			orDash(v.Name), orDash(v.serial()), sanitize(v.Status), a.describeBoot(boot), orDash(boot.Address), orDash(v.Image), a.formatLink(v.node()), a.relativeTime(&seen),
			orDash(string(r.State)), orDash(firstNonEmpty(r.ServerUUID, v.evidence().UUID)), orDash(v.node().ID), orDash(strings.Join(v.macs(), ",")),
			orDash(firstNonEmpty(r.Product, v.evidence().Product)), orDash(formatLabels(v.node().Labels)),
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
	return firstNonEmpty(a.formatBootState(r.State), "-")
}

func (a *app) printMachineView(w io.Writer, v machineView) {
	r, n, m, seen := v.registration(), v.node(), v.evidence(), v.lastSeen()
	var boots []string
	for _, b := range v.BootRecords {
		boots = append(boots, strings.TrimSpace(a.describeBoot(b)+" "+b.MAC+" "+b.Address))
	}
	registration, nodeState, connection := "none", "none", ""
	if v.Registration != nil {
		registration = a.formatRegistrationState(r.State)
		if r.EnrollmentMethod != "" {
			registration += " (enrollment method: " + sanitize(string(r.EnrollmentMethod)) + ")"
		}
	}
	if v.Node != nil {
		nodeState = fmt.Sprintf("%s %s (policy: %s)", sanitize(string(n.State)), n.ID, formatNodePolicy(n, r.Tombstone))
		connection = "never connected"
	}
	if n.Link != nil {
		connection = fmt.Sprintf("%s (version %s, generation %d)", a.formatLink(n), orDash(n.Link.Version), n.Link.CurrentGeneration)
	}
	a.printFields(w,
		"name", sanitize(v.Name),
		"status", sanitize(v.Status),
		"product", sanitize(strings.TrimSpace(r.Manufacturer+" "+firstNonEmpty(r.Product, m.Product))),
		"serial", sanitize(v.serial()),
		"uuid", firstNonEmpty(r.ServerUUID, m.UUID),
		"machine id", m.ID,
		"mac", sanitize(strings.Join(v.macs(), ", ")),
		"disks", sanitize(strings.Join(m.Disks, ", ")),
		"registration", registration,
		"setup error", sanitize(r.LastSetupError),
		"boot", firstNonEmpty(strings.Join(boots, ", "), "none"),
		"image", sanitize(v.Image),
		"node", nodeState,
		"agent", connection,
		"boot bus", sanitize(r.DisconnectReason),
		"labels", sanitize(formatLabels(n.Labels)),
		"seen", a.relativeTime(&seen),
		"conflicts with", m.Incumbent,
		"source", sanitize(strings.TrimSpace(m.BootMAC+" "+m.Source)),
		"key", sanitize(m.KeyID),
		"case", m.Case,
		"reason", sanitize(m.Reason),
		"conflicting machines", strings.Join(m.ConflictingMachines, ", "),
		"note", sanitize(strings.TrimSpace(m.Note+" "+n.Note)),
	)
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
