package vm

import (
	"testing"

	"muster.internal/api/resource"
)

func TestUsedDiskIsNotCreatedAgain(t *testing.T) {
	v := &resource.VM{Name: "db", ExistingDisks: true, Disks: []resource.VMDisk{{Name: "root"}, {Name: "data"}}}
	var r record
	r.define(v)
	r.markStarted()
	v.Disks = append(v.Disks, resource.VMDisk{Name: "added"})
	for i, want := range []bool{true, true, false} {
		if got := r.mustExist(v, i); got != want {
			t.Errorf("disk %s must exist: %v, want %v", v.Disks[i].Name, got, want)
		}
	}
}

// The planner shuts down a stopped guest on a drained node, instead of migrating it.
func TestAcceptedGuestIsNotReportedStopped(t *testing.T) {
	h := NewHost(t.TempDir(), nil)
	v := &resource.VM{Name: "db", Migration: &resource.Migration{Attempt: "a", Role: resource.MigrationDestination, Action: resource.MigrationStart}}
	h.guest(v.Name).seen.state = resource.GuestStopped
	_, err := h.update(v.Name, func(r *record) {
		r.Instruct(v, "p")
		r.Receive()
		r.Arrive()
		r.accept()
	})
	if s := h.Status(v.Name, "p"); err != nil || s.Step != resource.MigrationDone || s.State != resource.GuestPaused {
		t.Errorf("status = %+v, %v", s, err)
	}
}
