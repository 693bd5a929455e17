package vm

import (
	"context"
	"net"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

func TestUsedDiskIsNotCreatedAgain(t *testing.T) {
	v := &resource.VM{Name: "db", ExistingDisks: true, Disks: []resource.VMDisk{{Name: "root"}, {Name: "data"}}}
	var r record
	r.define(v)
	if !r.mustExist(v, 1) {
		t.Error("a node that never ran the guest may create its second disk")
	}
	r.markStarted()
	v.Disks = append(v.Disks, resource.VMDisk{Name: "added"})
	for i, want := range []bool{true, true, false} {
		if got := r.mustExist(v, i); got != want {
			t.Errorf("disk %s must exist: %v, want %v", v.Disks[i].Name, got, want)
		}
	}
}

func TestGuestIsUnknownIfLibvirtDoesNotAnswer(t *testing.T) {
	defer func(was []string) { sockets = was }(sockets)
	sockets = []string{t.TempDir() + "/s"}
	h := NewHost(t.TempDir(), nil)
	if s := h.Probe("db"); s.Unknown || s.Problem == "" {
		t.Errorf("without libvirt: %+v", s)
	}
	l, err := net.Listen("unix", sockets[0])
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		if c, err := l.Accept(); err == nil {
			_, _ = c.Read(make([]byte, 1024))
			c.Close()
		}
	}()
	if s := h.Probe("db"); !s.Unknown {
		t.Errorf("with a libvirt that does not answer: %+v", s)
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

func TestCopyThatIsLeftBehindIsLogged(t *testing.T) {
	for action, want := range map[resource.MigrationAction]bool{resource.MigrationRecover: true, resource.MigrationCancel: false, resource.MigrationFinish: false} {
		v := &resource.VM{Name: "db", Disks: []resource.VMDisk{{Name: "root"}}, Migration: &resource.Migration{Attempt: "a", Role: resource.MigrationDestination, Action: resource.MigrationStart}}
		var before record
		before.define(v)
		before.Instruct(v, "p")
		before.Receive()
		before.Arrive()
		after := before
		v.Migration.Action = action
		after.Instruct(v, "p")
		ctx, cancel := context.WithCancel(t.Context())
		cancel() // so that no background work starts
		logged := ""
		s := &server{Host: NewHost(t.TempDir(), nil), ctx: ctx, Agent: Agent{Changed: func() {}, Log: func(text string) { logged += text }}}
		s.recordChanged(s.guest(v.Name), before, after)
		if strings.Contains(logged, "/var/lib/muster-vm/db/a may hold the only copy") != want {
			t.Errorf("%s: logged %q", action, logged)
		}
	}
}

func TestIdleGuestHasNoGoroutine(t *testing.T) {
	advanced := 0
	s := &server{Host: NewHost(t.TempDir(), nil), ctx: t.Context(), Agent: Agent{Changed: func() { advanced++ }, Log: func(text string) { t.Error(text) }}}
	for want := 1; want <= 2; want++ {
		s.wake(s.guest("muster-test-absent"))
		if s.running.Wait(); advanced != want {
			t.Fatalf("advanced %d times, want %d", advanced, want)
		}
	}
}
