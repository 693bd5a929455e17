package status

import (
	"testing"

	"muster.internal/api"
)

func TestConflictingMachineKeepsItsOwnView(t *testing.T) {
	mac := macOf(1)
	page, _ := New(Fleet{}, Records{
		Machines:      []api.Machine{{ID: "new", State: api.MachineConflict, Serial: "B", MACs: []string{mac}}, {ID: "old", State: api.MachineKnown, ServerUUID: "u"}},
		Registrations: []api.Registration{{ServerUUID: "u", Serial: "A", State: api.AwaitingSetup, MACs: []string{mac}}},
		BootRecords:   []api.BootRecord{{MAC: mac, State: api.Enrolling}, {MAC: macOf(2), State: api.BootDecommissioned}},
	}).List(api.MachineViewFilter{})
	if v := page.Items; len(v) != 2 || len(v[0].Boots) != 1 || len(v[1].Boots) != 0 {
		t.Errorf("got %+v, want the boot record with the registered machine", v)
	}
}

func TestLiveNodeWinsOverNewerOne(t *testing.T) {
	f, r := healthyFleet(1)
	r.Nodes = append(r.Nodes, api.Node{ID: "former", ServerUUID: uuidOf(1), State: api.NodeDecommissioned})
	if page, _ := New(f, r).List(api.MachineViewFilter{}); page.Items[0].NodeID != "n1" {
		t.Errorf("got %+v, want node n1", page.Items[0])
	}
}
