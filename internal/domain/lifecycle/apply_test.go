package lifecycle

import (
	"errors"
	"testing"

	"muster.internal/api"
)

// TestFirstBootToInService follows a typical machine from its first boot request to an
// in-service node.
func TestFirstBootToInService(t *testing.T) {
	s := State{Boots: []Boot{{}}, Disks: []Disk{{Planned: true}, {}}}
	step := func(e api.Event, m int) {
		t.Helper()
		next, err := Apply(s, e, m, allFacts)
		if err != nil {
			t.Fatal(err)
		}
		s = next
	}
	step(Sight, 0)
	step(Admit, 0)
	step(Announce, -1)
	step(Survey, -1)
	step(ApproveSetup, -1)
	step(Take, -1)
	step(SetupComplete, -1)
	step(Refresh, -1)
	step(Confirm, -1)
	want := State{
		Registration: api.Approved, Credential: Live, Image: Assigned, Machine: api.MachineKnown,
		NodePolicy: api.PolicyInService, NodeState: api.NodeInService,
		Boots: []Boot{{State: api.Enrolled, Bound: BoundHere, Address: AddressReserved, Assigned: Assigned}},
		Disks: []Disk{{api.DiskPolicyInService, api.DiskInService, true}, {}},
	}
	if !s.Equal(want) {
		t.Errorf("got\n%+v, want\n%+v", s, want)
	}

	_, err := Apply(s, Delete, -1, allFacts)
	var r *Refusal
	if !errors.As(err, &r) {
		t.Fatal(err)
	}
	p := r.Problem()
	if p.Status != 409 || p.State != "approved" || p.Detail != "cannot delete this machine: the registration is approved" || p.Allowed[0] != "disable" {
		t.Errorf("%+v", p)
	}
}

// Callers compare the states before and after, so Apply must not modify its input.
func TestApplyDoesNotModifyInput(t *testing.T) {
	old := State{
		Registration: api.SettingUp, Credential: Live, Bundle: BundleTaken, Image: Assigned,
		Boots: []Boot{{State: api.Enrolling, Address: AddressReserved}}, Disks: []Disk{{Planned: true}},
	}
	before := old.clone()
	next, err := Apply(old, SetupComplete, -1, allFacts)
	if err != nil || next.Equal(old) {
		t.Fatal(next, err)
	}
	if !old.Equal(before) {
		t.Errorf("Apply modified the old state: %+v", old)
	}
}
