package store

import (
	"fmt"
	"regexp"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

var (
	nodeByHostnameQuery = db.Define("hostnames/node", `
SELECT node_id, server_uuid FROM nodes WHERE state <> 'decommissioned' AND lower(hostname) = $1 AND server_uuid <> $2 LIMIT 1`)
	nodeBySerialQuery = db.Define("hostnames/serial", `
SELECT n.node_id, n.server_uuid FROM evidence e JOIN machines m ON m.machine_id = e.machine_id JOIN nodes n ON n.server_uuid = m.server_uuid
WHERE e.kind = 'serial' AND e.value = $1 AND n.state <> 'decommissioned' AND n.server_uuid <> $2 LIMIT 1`)
	nodeIDOwnerQuery     = db.Define("hostnames/node-id", `SELECT node_id, server_uuid FROM nodes WHERE node_id = $1 AND server_uuid <> $2`)
	setupByHostnameQuery = db.Define("hostnames/setup", `
SELECT server_uuid FROM registrations WHERE state = 'setting_up' AND lower(hostname) = $1 AND server_uuid <> $2 LIMIT 1`)
	expectedByHostnameQuery = db.Define("expected/hostname", `SELECT `+ExpectedColumns+` FROM expected_machines WHERE hostname = $1 AND hostname <> ''`)
)

// A HostnameOwner is whatever already uses a hostname: a node that is not decommissioned, a machine that
// is being set up, or a machine that an operator has imported in advance (an expected machine).
type HostnameOwner struct {
	NodeID     string               // empty unless a node holds the name
	ServerUUID string               // of the node or the setup
	Expected   *api.ExpectedMachine // nil unless an expected machine holds the name
}

// Describe returns the words that follow the hostname in a message, as in "belongs to node 1".
func (o *HostnameOwner) Describe() string {
	switch {
	case o.Expected != nil:
		return "is reserved: it was imported for the machine with " + inventory.ExpectedEvidence(o.Expected.ExpectedRow)
	case o.NodeID != "":
		return fmt.Sprintf("belongs to node %s (machine %s)", o.NodeID, o.ServerUUID)
	}
	return fmt.Sprintf("belongs to machine %s, which is being set up", o.ServerUUID)
}

// IsRowOf reports whether o is the row of an import that describes r's own machine. That is so if the row
// has not been matched to any machine yet, and its serial number or MAC addresses fit r.
func (o *HostnameOwner) IsRowOf(r *Registration) bool {
	x := o.Expected
	return x != nil && x.ServerUUID == "" && inventory.MatchExpected(x.ExpectedRow, inventory.Evidence{Serial: r.Serial, MACs: r.MACs}).Outcome != inventory.New
}

// FindHostnameOwner returns whatever already uses a hostname, other than the machine with the given UUID,
// or nil. A node's ID and serial number count as its names too. Case is ignored. The name that an unapproved
// machine reports does not count, because anyone on the boot network can report any name.
func FindHostnameOwner(from db.Querier, hostname, uuid string) (*HostnameOwner, error) {
	o, err := findNameOwner(from, hostname, uuid)
	if err != nil {
		return nil, err
	}
	if o != nil {
		return o, nil
	}
	o = new(HostnameOwner)
	found, err := from.Get(nodeBySerialQuery, []any{inventory.Hostname(hostname), uuid}, &o.NodeID, &o.ServerUUID)
	if err != nil {
		return nil, err
	}
	if !found {
		return nil, nil
	}
	return o, nil
}

// FindSerialOwner takes the serial number and UUID of one machine. It returns any other node or machine
// whose hostname or node ID equals that serial number, or nil. The blades of a chassis may share a serial
// number, so a machine that has the same serial number itself does not count.
func FindSerialOwner(from db.Querier, serial, uuid string) (*HostnameOwner, error) {
	o, err := findNameOwner(from, serial, uuid)
	if err != nil {
		return nil, err
	}
	if o == nil || o.ServerUUID == "" {
		return o, nil
	}
	r, err := FindRegistration(from, o.ServerUUID)
	if err != nil {
		return nil, err
	}
	if r != nil && strings.EqualFold(r.Serial, serial) {
		return nil, nil
	}
	return o, nil
}

// FindFreeHostname returns the first of name(0), name(1) and so on that is not in use, except perhaps
// by the machine with the given UUID.
func FindFreeHostname(from db.Querier, uuid string, name func(attempt int) string) (string, error) {
	for attempt := 0; ; attempt++ {
		candidate := name(attempt)
		owner, err := FindHostnameOwner(from, candidate, uuid)
		if err != nil {
			return "", err
		}
		if owner == nil {
			return candidate, nil
		}
	}
}

// findNameOwner is like FindHostnameOwner, but ignores serial numbers.
func findNameOwner(from db.Querier, hostname, uuid string) (*HostnameOwner, error) {
	name, o := inventory.Hostname(hostname), new(HostnameOwner)
	if name == "" {
		return nil, nil
	}
	for _, q := range []*db.Query{nodeByHostnameQuery, nodeIDOwnerQuery} {
		found, err := from.Get(q, []any{name, uuid}, &o.NodeID, &o.ServerUUID)
		if err != nil {
			return nil, err
		}
		if found {
			return o, nil
		}
	}
	found, err := from.Get(setupByHostnameQuery, []any{name, uuid}, &o.ServerUUID)
	if err != nil {
		return nil, err
	}
	if found {
		return o, nil
	}
	xs, err := FindExpected(from, expectedByHostnameQuery, name)
	for i := range xs {
		if xs[i].ServerUUID != uuid {
			return &HostnameOwner{Expected: &xs[i]}, nil
		}
	}
	return nil, err
}

// hostnamePattern matches acceptable reported hostnames. Hostnames are inserted into
// templates, including scripts.
var hostnamePattern = regexp.MustCompile(`^\w[\w.-]*$`)

const maxHostnameLen = 253

// ReportHostname records the hostname that the machine reports, or returns a warning if it is
// unusable. The machine is renamed only when the name that it reports changes. Otherwise a machine
// that keeps reporting a taken name would silently get that name when its owner leaves the fleet.
func (r *Registration) ReportHostname(name string) []api.InventoryWarning {
	switch label, _, _ := strings.Cut(name, "."); {
	case name == "": // the machine reports no hostname, and keeps the name from its approval
	case len(name) > maxHostnameLen || !hostnamePattern.MatchString(name):
		return []api.InventoryWarning{{Field: "hostname", Message: fmt.Sprintf("%.64q is not a host name; it was ignored", name)}}
	case r.Hostname != "" && (name == r.ReportedHostname || strings.EqualFold(label, "localhost")):
		// The machine keeps its name.
	default:
		r.ReportedHostname = name
		r.SetHostname(name)
	}
	return nil
}

// SetHostname sets the machine's name. SaveMachine checks that a node's name is unique.
func (r *Registration) SetHostname(name string) {
	r.Hostname = name
	r.SetWarnings(api.SourceHostname, nil) // clear any warning about the previous name
}

// keepHostnameUnique adjusts the registration's hostname before it becomes the node's name. If the
// name is taken, an existing node keeps its current name and a new node gets a distinct name, with a
// warning. Refusing the machine instead would keep out every machine that still has a default name,
// such as debian. A machine without a name gets inventory.DefaultHostname.
func (t *Tx) keepHostnameUnique(m *Machine, next lifecycle.State) (err error) {
	r, current := m.Registration, m.Node.Hostname
	if m.Node.State == api.NodeDecommissioned {
		current = ""
	}
	if next.NodeState == "" || next.NodeState == api.NodeDecommissioned {
		return nil
	}
	// Commands can name a node by its serial number too. So if a new node's serial number is already the
	// name of another node or machine, the node starts without one. Its agent then reports the number
	// again, and an admin must accept it.
	if !m.HasLiveNode() {
		owner, err := FindSerialOwner(t, r.Serial, m.UUID)
		if err != nil {
			return err
		}
		if owner != nil && !owner.IsRowOf(r) {
			r.Serial = ""
		}
	}
	if r.Hostname == "" && current == "" {
		r.Hostname, err = FindFreeHostname(t, m.UUID, func(n int) string { return inventory.DefaultHostname(r.Serial, m.UUID, n) })
		return err
	}
	if strings.EqualFold(r.Hostname, current) {
		return nil
	}
	wanted := r.Hostname
	owner, err := FindHostnameOwner(t, wanted, m.UUID)
	if err != nil {
		return err
	}
	if owner == nil {
		return nil
	}
	// An operator can reserve hostnames by importing a list of expected machines. If the name's owner is the
	// row of that list that describes this very machine, there is no conflict. Such a row looks like a
	// different owner here, because it is linked to its machine only after the registration has been saved.
	if !r.admitted && owner.IsRowOf(r) {
		return nil
	}
	if current == "" {
		distinct := func(n int) string { return inventory.DistinctHostname(wanted, r.Serial, m.UUID, n) }
		if current, err = FindFreeHostname(t, m.UUID, distinct); err != nil {
			return err
		}
	}
	r.Hostname = current
	r.SetWarnings(api.SourceHostname, []api.InventoryWarning{{Field: "hostname", Message: fmt.Sprintf(
		"%s %s, so this node is named %s; to choose a name, run muster machine set %[3]s --name NAME", wanted, owner.Describe(), current)}})
	return nil
}

// Commands and files refer to a node by its hostname or serial number, which thus decide what labels and
// secrets it gets. So if an approved machine reports a different hostname or serial number, the new value
// is only kept in a warning until an admin accepts it.

// WithholdSerial handles a reported serial number, f.Serial, that differs from the registration's. It
// stores the new number in a warning, for an admin to accept. If a warning already holds a number, the
// warning is kept and its number overwrites f.Serial, so that the machine cannot swap the number between
// the admin's seeing it and accepting it.
func (r *Registration) WithholdSerial(f *inventory.Facts) {
	switch pending := r.Pending(api.SourceSerial); {
	case pending != "" && pending != r.Serial:
		f.Serial = pending
	case f.Serial == "" || strings.EqualFold(f.Serial, r.Serial):
		r.SetWarnings(api.SourceSerial, nil)
	default:
		r.SetWarnings(api.SourceSerial, []api.InventoryWarning{{Field: "serial", Pending: f.Serial,
			Message: fmt.Sprintf("it reports the serial number %.64q, which selects nothing until an admin accepts it", f.Serial)}})
	}
}
