package sim

import (
	"testing"

	"muster.internal/internal/proto/setup"
)

func TestSmartOSPlanWhileAnEarlierDiskIsRemoved(t *testing.T) {
	m := Hardware(3) // two disks
	m.Faults.Disks = map[string]DiskFault{m.Disks[0].Serial: DiskRemoved}
	if err := m.PowerOn(); err != nil {
		t.Fatal(err)
	}
	found, err := m.SmartOSSurvey()
	if err != nil {
		t.Fatal(err)
	}
	plan, err := m.smartOSPlan(map[string]string{setup.EnvVDevs: "c1t1d0", setup.EnvDisks: setup.SmartOSRecord(found[0])})
	if err != nil {
		t.Fatal(err)
	}
	if members := plan.Members(); len(members) != 1 || members[0].Serial != m.Disks[1].Serial {
		t.Errorf("the plan uses %v, want only the second disk", members)
	}
}
