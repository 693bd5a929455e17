package status

import (
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

var now = time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)

func uuidOf(n int) string { return fmt.Sprintf("4c4c4544-0042-4a10-8054-%012x", n) }
func macOf(n int) string  { return fmt.Sprintf("52:54:00:00:00:%02x", n) }

// addNode adds the records of the connected node webN.
func (r *Records) addNode(n int) {
	uuid, serial, name := uuidOf(n), fmt.Sprint("SN", 99-n), fmt.Sprintf("web%02d", n)
	r.Machines = append(r.Machines, api.Machine{ID: fmt.Sprintf("m%03d-id", n), State: api.MachineKnown, ServerUUID: uuid, UUID: uuid, Serial: serial})
	r.Registrations = append(r.Registrations, api.Registration{ServerUUID: uuid, State: api.Approved, Hostname: name, Serial: serial, Manufacturer: "ACME",
		MACs: []string{macOf(n)}, LastSeen: now.Add(-time.Duration(n) * time.Minute)})
	r.BootRecords = append(r.BootRecords, api.BootRecord{MAC: macOf(n), State: api.Enrolled, ServerUUID: uuid, Address: fmt.Sprint("10.0.0.", 100+n)})
	r.Nodes = append(r.Nodes, api.Node{ID: fmt.Sprint("n", n), ServerUUID: uuid, Hostname: name, Policy: api.PolicyInService, State: api.NodeInService,
		Link: &api.NodeLink{Linked: true, LastLinked: now}, Labels: map[string]string{"rack": fmt.Sprint("r", n%2)}})
}

// healthyFleet returns n nodes, each with a disk and a healthy placement of the module app.
func healthyFleet(n int) (f Fleet, r Records) {
	f = Fleet{AsOf: now, BooterSilence: time.Minute, Hardware: map[string]Hardware{}, Nodes: map[string]NodeFacts{},
		Health:  api.FleetHealth{Modules: map[string]api.ModuleStatus{}, Nodes: map[string]api.NodeStatus{}, Placements: map[string]api.PlacementStatus{}},
		Target:  &api.Blueprint{Modules: []module.Module{{Name: "app", Version: 1, Requests: module.Capacity{CPUMillis: 500, MemoryMiB: 100}}}},
		Booters: []api.BooterStatus{{Booter: "b1", LastSeen: &now}}, Policy: api.BootPolicy{EnrollmentImage: &api.ImageRef{Name: "image"}}}
	for i := 1; i <= n; i++ {
		r.addNode(i)
		node, placement := fmt.Sprint("n", i), fmt.Sprint("p", i)
		f.Hardware[uuidOf(i)] = Hardware{HardwareSummary: api.HardwareSummary{CPUs: int64(4 + i%3), MemoryMiB: int64(1000 - i)}}
		f.Nodes[node] = NodeFacts{Capacity: module.Capacity{CPUMillis: 4000, MemoryMiB: 1000, DiskMiB: 50},
			Disks: []api.NodeDisk{{ID: fmt.Sprint("d", i), Policy: api.DiskPolicyInService, State: api.DiskInService}}}
		f.Target.Nodes = append(f.Target.Nodes, api.BlueprintNode{ID: node, Placements: []api.BlueprintPlacement{
			{Placement: api.Placement{ID: placement, Module: "app", State: api.PlacementPlaced}, Name: fmt.Sprint("app-", i), Version: 1}}})
		f.Health.Nodes[node] = api.NodeStatus{Placements: 1, Healthy: 1, Outcome: resource.OutcomeChanged, Pool: "healthy"}
		f.Health.Placements[placement] = api.PlacementStatus{Health: api.Healthy}
	}
	return f, r
}

// mixedFleet returns four nodes, of which web02 is disconnected and web03 cordoned, and the
// imported machine x.
func mixedFleet() (Fleet, Records) {
	f, r := healthyFleet(4)
	r.Nodes[1].Link.Linked, r.Nodes[2].Policy = false, api.PolicyNoProvision
	r.Expected = []api.ExpectedMachine{{ID: "x-id", ExpectedRow: api.ExpectedRow{Hostname: "x"}}}
	return f, r
}
