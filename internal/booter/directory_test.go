package booter

import (
	"testing"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
)

func record(mac string, state api.BootState, seq int64) api.BootRecord {
	return api.BootRecord{MAC: mac, State: state, Mode: api.NormalMode, Seq: seq}
}

func TestDirectoryFollowsTheFeed(t *testing.T) {
	d := newDirectory()
	before := d.Changed()
	if invalid := d.Apply(0, api.BooterFeed{Seq: 7, Records: []api.BootRecord{
		record("52:54:00:77:00:a1", api.Discovered, 5), record("52:54:00:77:00:a2", api.Enrolled, 7), record("nonsense", api.Enrolled, 6)},
		Installs: []api.Install{{ServerUUID: "u", Attempt: 1}}}); len(invalid) != 1 {
		t.Errorf("invalid records = %v, want 1", invalid)
	}
	select {
	case <-before:
	default:
		t.Error("Changed was not signaled")
	}
	if r, ok := d.Record("52-54-00-77-00-A1"); !ok || r.State != api.Discovered {
		t.Errorf("%+v %v", r, ok)
	}
	// A sighting response is ahead of the feed, and the feed must not overwrite it.
	d.Learn([]api.BootRecord{record("52:54:00:77:00:a1", api.Enrolling, 9)})
	d.Apply(7, api.BooterFeed{Seq: 8, Records: []api.BootRecord{record("52:54:00:77:00:a1", api.Discovered, 8)}})
	if r, _ := d.Record("52:54:00:77:00:a1"); r.State != api.Enrolling {
		t.Errorf("an older record won: %+v", r)
	}
	if len(d.Installs()) != 0 || d.Seq() != 8 {
		t.Errorf("installs %v, seq %d: each feed response must replace all installs", d.Installs(), d.Seq())
	}
	// A response without changes does not signal Changed.
	quiet := d.Changed()
	d.Apply(8, api.BooterFeed{Seq: 9})
	select {
	case <-quiet:
		t.Error("Changed was signaled without a change")
	default:
	}
	// A full snapshot replaces everything.
	d.Apply(0, api.BooterFeed{Seq: 20, Records: []api.BootRecord{record("52:54:00:77:00:a3", api.Enrolled, 3)}})
	if _, ok := d.Record("52:54:00:77:00:a1"); ok {
		t.Error("a record survived a full snapshot")
	}
}

func TestDirectoryFromCacheResumesNoInstall(t *testing.T) {
	d := newDirectory()
	d.Apply(0, api.BooterFeed{Seq: 7, Records: []api.BootRecord{record("52:54:00:77:00:a2", api.Enrolled, 7)},
		Installs: []api.Install{{ServerUUID: "u", Attempt: 1}}})
	e := newDirectory()
	e.restore(d.snapshot())
	if _, ok := e.Record("52:54:00:77:00:a2"); !ok || len(e.Installs()) != 0 || e.Live() {
		t.Errorf("record %v, installs %v, live %v", ok, e.Installs(), e.Live())
	}
}

func TestLookupDoesNotAllocate(t *testing.T) {
	d := newDirectory()
	d.Apply(0, api.BooterFeed{Records: []api.BootRecord{record("52:54:00:77:00:a2", api.Enrolled, 7)}})
	m := dhcp.MAC{0x52, 0x54, 0, 0x77, 0, 0xa2}
	if n := testing.AllocsPerRun(100, func() {
		if d.lookup(m) == nil {
			t.Fatal("not found")
		}
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
}
