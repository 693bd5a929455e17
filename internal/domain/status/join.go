// Package status joins the fleet's records into one view per server, finds what needs
// attention, and answers the queries of api.StatusService from an immutable Snapshot.
//
// The package is pure: it uses no I/O, clock or randomness.
package status

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// Records holds the stored records of any number of servers.
type Records struct {
	Machines      []api.Machine
	Registrations []api.Registration
	BootRecords   []api.BootRecord
	Nodes         []api.Node // oldest first, with their connection states
	Expected      []api.ExpectedMachine
}

// join groups records by the server that they describe.
func join(all *Records) []*api.MachineRecords {
	var servers []*api.MachineRecords
	byUUID, byMAC := map[string]*api.MachineRecords{}, map[string]*api.MachineRecords{}
	// serverFor returns its first argument, or a new server if that is nil. It also assigns each of the given
	// MAC addresses to the returned server, unless another server already has the address. Registrations are
	// joined first, so that a registered machine keeps its MAC addresses if another machine reports them too.
	serverFor := func(found *api.MachineRecords, macs ...string) *api.MachineRecords {
		if found == nil {
			found = new(api.MachineRecords)
			servers = append(servers, found)
		}
		for _, mac := range macs {
			if byMAC[mac] == nil {
				byMAC[mac] = found
			}
		}
		return found
	}
	for i := range all.Registrations {
		r := &all.Registrations[i]
		s := serverFor(nil, r.MACs...)
		s.RegistrationRecord = r
		byUUID[r.ServerUUID] = s
	}
	for i := range all.Machines {
		m := &all.Machines[i]
		s := serverFor(byUUID[m.ServerUUID], m.BootMAC)
		serverFor(s, m.MACs...).Identity = m
	}
	for i := range all.Nodes {
		// A server gets its node that is not decommissioned, or else its newest. The two can differ, because a
		// machine can take over a node that is older than its own former nodes.
		if s := byUUID[all.Nodes[i].ServerUUID]; s != nil && (s.Node == nil || s.Node.State == api.NodeDecommissioned) {
			s.Node = &all.Nodes[i]
		}
	}
	for i := range all.Expected {
		x := &all.Expected[i]
		serverFor(byUUID[x.ServerUUID], x.MACs...).Expected = x
	}
	for _, r := range all.BootRecords {
		s := cmp.Or(byUUID[r.ServerUUID], byMAC[r.MAC])
		if s == nil && r.State == api.BootDecommissioned {
			continue // the record remains from a machine that was deleted
		}
		s = serverFor(s)
		// The first enrolled record goes to the front, because the view shows the first record.
		if r.State == api.Enrolled && (len(s.BootRecords) == 0 || s.BootRecords[0].State != api.Enrolled) {
			s.BootRecords = slices.Insert(s.BootRecords, 0, r)
		} else {
			s.BootRecords = append(s.BootRecords, r)
		}
	}
	return servers
}

// A server holds the records of one server, with zero values for those that it lacks.
type server struct {
	identity     api.Machine
	registration api.Registration
	node         api.Node
	expected     api.ExpectedMachine
	boot         api.BootRecord // the first of boots
	boots        []api.BootRecord
}

func newServer(r *api.MachineRecords) *server {
	s := &server{
		identity:     valueOrZero(r.Identity),
		registration: valueOrZero(r.RegistrationRecord),
		node:         valueOrZero(r.Node),
		expected:     valueOrZero(r.Expected),
		boots:        r.BootRecords,
	}
	if len(s.boots) > 0 {
		s.boot = s.boots[0]
	}
	return s
}

func valueOrZero[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}

// view returns the parts of the server's view that come from its records.
func (s *server) view(now time.Time) api.MachineView {
	machine, registration, node, expected := &s.identity, &s.registration, &s.node, &s.expected
	seenAt := []time.Time{registration.LastSeen, machine.LastSeen, valueOrZero(node.LastSeen), valueOrZero(s.boot.LastSeen)}
	v := api.MachineView{
		ID:       cmp.Or(machine.ID, registration.ServerUUID, expected.ID, s.boot.MAC),
		Serial:   cmp.Or(registration.Serial, machine.Serial, expected.Serial, s.boot.ServiceTag),
		UUID:     cmp.Or(registration.ServerUUID, machine.UUID),
		Vendor:   registration.Manufacturer,
		Product:  cmp.Or(registration.Product, machine.Product),
		Labels:   node.Labels,
		Rack:     node.Labels[api.RackLabel],
		MAC:      cmp.Or(s.boot.MAC, machine.BootMAC),
		MACs:     slices.Concat(registration.MACs, machine.MACs, expected.MACs),
		Image:    valueOrZero(cmp.Or(s.boot.AssignedImage, registration.AssignedImage)).Name,
		LastSeen: slices.MaxFunc(seenAt, time.Time.Compare),

		MachineID:       machine.ID,
		MachineState:    machine.State,
		ConflictActions: machine.Actions,
		ServerUUID:      registration.ServerUUID,
		Registration:    registration.State,
		EnrolledBy:      registration.EnrollmentMethod,
		Expunged:        registration.Tombstone != nil,
		NodeID:          node.ID,
		NodePolicy:      node.Policy,
		NodeState:       node.State,
		NodeHeld:        node.Held,
		ExpectedID:      expected.ID,
	}
	nodeName := node.Hostname
	if registration.State == api.AwaitingSetup {
		// If a machine that awaits setup has a node, that node is from before the machine was reset, so ignore
		// the node's name. If the name was kept, the registration has it too.
		nodeName = ""
	}
	v.Name = cmp.Or(registration.Hostname, nodeName, expected.Hostname, v.Serial, registration.ServerUUID, s.boot.MAC,
		machine.ID, expected.ID)
	v.NameIsKept = registration.State == api.AwaitingSetup && v.Name == machine.Kept.Hostname && v.Name != ""
	v.Note = machine.Note
	if node.ID == "" || node.State == api.NodeDecommissioned {
		// Without a live node, the view shows the labels that the next setup would offer.
		v.Labels = machine.Kept.OfferedLabels(expected.Labels)
		v.Rack = cmp.Or(v.Labels[api.RackLabel], expected.Rack)
	}
	for _, b := range s.boots {
		v.MACs = append(v.MACs, b.MAC)
		v.Boots = append(v.Boots,
			api.BootSummary{MAC: b.MAC, State: b.State, Mode: b.Mode, RescueUntil: b.RescueUntil, ServerUUID: b.ServerUUID})
	}
	slices.Sort(v.MACs)
	v.MACs = slices.Compact(v.MACs)
	if v.MAC == "" && len(v.MACs) > 0 {
		v.MAC = v.MACs[0]
	}
	if l := node.Link; l != nil && node.State != api.NodeDecommissioned {
		// While node.Held is set, the node's key is revoked, so the node counts as disconnected however recently
		// it connected.
		v.Connected = l.Linked && node.Held == ""
		v.LastLinked = l.LastLinked
		v.RunningImage, v.AgentVersion = l.Image.Name, l.Version
	} else if node.SendsOnlyHeartbeats() && inFleet(&v) {
		v.Connected = now.Sub(*node.LastSeen).Abs() < api.NodeSilence && node.Held == ""
		v.LastLinked = *node.LastSeen
	}
	return v
}

// Hardware is what a Snapshot keeps of an inventory.
type Hardware struct {
	api.HardwareSummary
	Firmware   api.FirmwareVersions
	searchText string
}

// SummarizeHardware returns the totals of an inventory, and the names in it by which a search finds the machine:
// its BMC's address, its disks' serial numbers, the switches that it is cabled to, and the workloads on it that
// muster does not manage.
func SummarizeHardware(h api.Hardware) Hardware {
	sum := api.HardwareSummary{MemoryMiB: h.MemoryMiB, DiskCount: len(h.Disks)}
	names := []string{h.BMCAddress}
	for _, c := range h.CPUs {
		sum.CPUs += cmp.Or(c.Threads, c.Cores)
	}
	for _, d := range h.Disks {
		sum.DiskBytes += d.Size
		names = append(names, d.Serial)
	}
	for _, n := range h.NICs {
		if n.Neighbor != nil {
			names = append(names, n.Neighbor.Name, n.Neighbor.Chassis)
		}
	}
	for _, f := range h.Foreign {
		names = append(names, f.Name)
	}
	return Hardware{sum, inventory.FirmwareOf(h), strings.Join(names, " ")}
}
