package agent

import (
	"strings"
	"testing"

	"muster.internal/api/resource"
)

const guestDeclaration = `resources:
- file: {path: /seed, content: one}
- vm: {name: web, cpus: 1, memory_mib: 64, disks: [{name: root, size_mib: 1}], restart_on: ["file:/seed"]}`

const guestRef = "vm:web"

func migrating(role resource.MigrationRole) func(*Work) {
	return func(w *Work) {
		w.Declaration.Find(guestRef).VM.Migration = &resource.Migration{Attempt: "a", Role: role, Action: resource.MigrationStart, Peer: "n"}
	}
}

// runGuest makes the guest run while it has a migration instruction, as the driver does.
func runGuest(t *testing.T, m *machine) {
	d, err := resource.Parse("d", []byte(guestDeclaration))
	if err != nil {
		t.Fatal(err)
	}
	instruction := m.resources[guestRef][resource.FieldMigration]
	m.resources[guestRef], _ = d.Find(guestRef).DesiredState(nil)
	m.resources[guestRef][resource.FieldMigration] = instruction
}

func TestMigrationRestartsNoGuest(t *testing.T) {
	for role, want := range map[resource.MigrationRole]int{resource.MigrationSource: 1, resource.MigrationDestination: 0} {
		m := newFake()
		l := newLedger(m.powerSupply)
		restarts := func() int { return strings.Count(strings.Join(m.log, "\n"), "restart "+guestRef) }
		if role == resource.MigrationSource {
			apply(t, m, l, guestDeclaration)
		}
		changed := strings.Replace(guestDeclaration, "one", "two", 1)
		for range 2 {
			apply(t, m, l, changed, migrating(role))
			runGuest(t, m)
		}
		if restarts() != 0 {
			t.Errorf("the %s restarted the guest during the migration", role)
		}
		if apply(t, m, l, changed); restarts() != want { // only the source has missed a change
			t.Errorf("the %s restarted the guest %d times afterwards: %v", role, restarts(), m.log)
		}
	}
}

func TestStoppedGuestIsNeverDrift(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, guestDeclaration)
	for boot := range 4 {
		m.resources[guestRef][resource.FieldRunning] = resource.No
		if line := apply(t, m, l, guestDeclaration).Lines[1]; line.Action != "started" || line.Drift || line.Crashed {
			t.Fatalf("boot %d: %+v", boot, line)
		}
	}
}

func TestExpungeStopsMigratingGuest(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, guestDeclaration, migrating(resource.MigrationDestination))
	runGuest(t, m)
	r := apply(t, m, l, "resources: []", func(w *Work) { w.Trigger = TriggerCutOff })
	if r.Outcome != resource.OutcomeChanged || isActive(m.resources[guestRef]) {
		t.Errorf("the guest is %v: %s", m.resources[guestRef], summarize(r))
	}
}
