package booter

import (
	"context"
	"net/netip"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

// slowControl holds calls about single machines until release is closed.
type slowControl struct {
	api.BooterService
	started atomic.Int64
	release chan struct{}
}

func (c *slowControl) hold() error {
	c.started.Add(1)
	<-c.release
	return nil
}

func (c *slowControl) Announce(context.Context, api.Announcement) (api.Announced, error) {
	return api.Announced{Survey: true}, c.hold()
}

func (c *slowControl) SetupComplete(context.Context, string, api.SetupOutcome) error { return c.hold() }

// In a storm, announcements and installs wait in the booter, each in a queue of their own.
func TestStormIsQueuedInTheBooter(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		release := make(chan struct{})
		control, enroll := &slowControl{release: release}, &slowControl{release: release}
		b, err := Listen(Config{Name: "b", Dir: t.TempDir(), Control: control, Enroll: enroll, Address: netip.MustParseAddr("127.0.0.1"),
			Ports: Ports{DHCP: -1, TFTP: -1, HTTP: -1, Bus: -1}, BusUser: "muster", BusPassword: "s3cret"})
		if err != nil {
			t.Fatal(err)
		}
		defer b.Close()
		if err := b.loadState(); err != nil {
			t.Fatal(err)
		}
		defer b.install.journal.close()
		var calls sync.WaitGroup
		for range 1000 {
			calls.Go(func() {
				if got, err := b.bus.o.Control.Announce(t.Context(), api.Announcement{}); err != nil || !got.Survey {
					t.Errorf("announcement: %+v, %v", got, err)
				}
			})
			calls.Go(func() { b.install.o.Control.SetupComplete(t.Context(), uuidA, api.SetupOutcome{}) })
		}
		synctest.Wait()
		if a, i := enroll.started.Load(), control.started.Load(); a != maxMachineCalls || i != maxMachineCalls {
			t.Errorf("%d announcements and %d outcomes are in progress, want %d of each", a, i, maxMachineCalls)
		}
		gone, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := b.bus.o.Control.Announce(gone, api.Announcement{}); err == nil {
			t.Error("the announcement of a disconnected machine was sent")
		}
		close(release)
		calls.Wait()
		if a, i := enroll.started.Load(), control.started.Load(); a != 1000 || i != 1000 {
			t.Errorf("%d announcements and %d outcomes were sent, want 1000 of each", a, i)
		}
	})
}

// meetingControl answers a progress report only while another one is in progress.
type meetingControl struct {
	api.BooterService
	meet chan struct{}
}

func (c meetingControl) SetupProgress(ctx context.Context, _ string, _ api.SetupProgress) error {
	select {
	case c.meet <- struct{}{}:
	case <-c.meet:
	case <-ctx.Done():
	}
	return ctx.Err()
}

func TestProgressOfOneMachineDoesNotDelayAnother(t *testing.T) {
	i := &installer{o: installerOptions{Control: meetingControl{meet: make(chan struct{})}}, counts: newBusCounters(), progress: newProgressBuffer()}
	var flushes sync.WaitGroup
	for _, uuid := range []string{uuidA, uuidB} {
		i.progress.add(uuid, 1, "session", api.SetupStep{Text: "done"})
		flushes.Go(func() { i.flushFinalProgress(t.Context(), uuid) })
	}
	flushes.Wait()
	if n := i.counts.snapshot()["install_progress_reports"]; n != 2 {
		t.Errorf("%d reports were delivered, want 2", n)
	}
}

func TestJournalIndexesSuccessfulInstalls(t *testing.T) {
	path := filepath.Join(t.TempDir(), "journal")
	j, err := openJournal(path, quickDisk())
	if err != nil {
		t.Fatal(err)
	}
	for n, c := range []struct {
		uuid          string
		from, to      step
		success, want bool
	}{
		{uuidA, "", stepSent, false, false},
		{uuidA, stepSent, stepOutcome, true, true},
		{uuidB, "", stepOutcome, true, true},
		{uuidA, stepOutcome, stepReported, false, true}, // rejected, but the other entry lists the MAC too
		{uuidB, stepOutcome, stepReported, true, true},
		{uuidB, stepReported, stepGone, true, false},
	} {
		if err := j.put(c.from, entry{ServerUUID: c.uuid, Step: c.to, Success: c.success, Outcome: &api.SetupOutcome{MACs: []string{macA}}}); err != nil {
			t.Fatal(err)
		}
		if j.hasSucceeded(macA) != c.want || j.hasSucceeded(macB) {
			t.Errorf("after entry %d: got %v, want only %s to be %v", n, j.succeededMACs, macA, c.want)
		}
	}
	j.close()
}
