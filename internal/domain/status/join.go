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
	// serverFor returns the server found, or a new one, and gives it the MAC addresses that no
	// other server has. Registrations come first, so a conflicting machine cannot take theirs.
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
		s.RegistrationRecord, byUUID[r.ServerUUID] = r, s
	}
	for i := range all.Machines {
		m := &all.Machines[i]
		serverFor(serverFor(byUUID[m.ServerUUID], m.BootMAC), m.MACs...).Identity = m
	}
	for i := range all.Nodes {
		// A node that the machine took over may be older than its own former nodes.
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
			continue // boot records outlive their machines
		}
		s = serverFor(s)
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
	s := &server{identity: valueOrZero(r.Identity), registration: valueOrZero(r.RegistrationRecord), node: valueOrZero(r.Node), expected: valueOrZero(r.Expected), boots: r.BootRecords}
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
	m, r, n, x := &s.identity, &s.registration, &s.node, &s.expected
	v := api.MachineView{
		ID:     cmp.Or(m.ID, r.ServerUUID, x.ID, s.boot.MAC),
		Serial: cmp.Or(r.Serial, m.Serial, x.Serial, s.boot.ServiceTag), UUID: cmp.Or(r.ServerUUID, m.UUID),
		Vendor: r.Manufacturer, Product: cmp.Or(r.Product, m.Product),
		Labels: n.Labels, Rack: n.Labels[api.RackLabel],
		MAC: cmp.Or(s.boot.MAC, m.BootMAC), MACs: slices.Concat(r.MACs, m.MACs, x.MACs), Address: cmp.Or(s.boot.Address, m.Source),
		Image:     valueOrZero(cmp.Or(s.boot.AssignedImage, r.AssignedImage)).Name,
		LastSeen:  slices.MaxFunc([]time.Time{r.LastSeen, m.LastSeen, valueOrZero(n.LastSeen), valueOrZero(s.boot.LastSeen)}, time.Time.Compare),
		MachineID: m.ID, MachineState: m.State, ConflictActions: m.Actions,
		ServerUUID: r.ServerUUID, Registration: r.State, EnrolledBy: r.EnrollmentMethod, Expunged: r.Tombstone != nil,
		NodeID: n.ID, NodePolicy: n.Policy, NodeState: n.State, NodeHeld: n.Held, ExpectedID: x.ID,
	}
	nodeName := n.Hostname
	if r.State == api.AwaitingSetup { // the registration has what was kept
		nodeName = ""
	}
	v.Name = cmp.Or(r.Hostname, nodeName, x.Hostname, v.Serial, r.ServerUUID, s.boot.MAC, m.ID, x.ID)
	v.Note = m.Note
	if n.ID == "" || n.State == api.NodeDecommissioned {
		v.Labels = m.Kept.OfferedLabels(x.Labels)
		v.Rack = cmp.Or(v.Labels[api.RackLabel], x.Rack)
	}
	for _, b := range s.boots {
		v.MACs = append(v.MACs, b.MAC)
		v.Boots = append(v.Boots, api.BootSummary{MAC: b.MAC, State: b.State, Mode: b.Mode, RescueUntil: b.RescueUntil, ServerUUID: b.ServerUUID})
	}
	slices.Sort(v.MACs)
	if v.MACs = slices.Compact(v.MACs); v.MAC == "" && len(v.MACs) > 0 {
		v.MAC = v.MACs[0]
	}
	if l := n.Link; l != nil && n.State != api.NodeDecommissioned {
		// A held node's key is revoked, however recently it connected.
		v.Connected, v.LastLinked, v.RunningImage = l.Linked && n.Held == "", l.LastLinked, l.Image.Name
		v.AgentVersion = l.Version
	} else if n.SendsOnlyHeartbeats() && inFleet(&v) {
		v.Connected, v.LastLinked = now.Sub(*n.LastSeen).Abs() < api.NodeSilence && n.Held == "", *n.LastSeen
	}
	return v
}

// Hardware is what a Snapshot keeps of an inventory.
type Hardware struct {
	api.HardwareSummary
	searchText string
}

// SummarizeHardware returns the totals of an inventory, and the names in it that a search finds.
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
	return Hardware{sum, strings.Join(names, " ")}
}
