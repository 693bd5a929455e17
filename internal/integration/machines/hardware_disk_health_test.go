package machines_test

import (
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
)

// reportVerdict is like ReportDisks for the first node, with a verdict on each of ds.
func reportVerdict(g *DiskFixture, v api.DiskVerdict, ds ...api.HardwareDisk) {
	g.T.Helper()
	g.Now = g.Now.Add(time.Minute)
	h := HardwareWith(MachineNo(1), append(PoolDisks(MachineNo(1)), ds...)...)
	for _, d := range ds {
		v.Path = d.Path
		h.DiskVerdicts = append(h.DiskVerdicts, v)
	}
	for range 2 {
		if err := g.Fixture.At(g.Now, api.Caller{NodeID: g.Nodes[0]}).LinkHardware(g.T.Context(), h); err != nil {
			g.T.Fatal(err)
		}
	}
}

func TestDiskVerdicts(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g, disk := t.Context(), NewDiskFixture(t, s), DiskInSlot("sdx", "X1")
		g.ReportDisks(0, disk)
		id := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1")).ID
		listed := func() api.NodeDisk {
			return Must[[]api.NodeDisk](t)(api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{Search: id}))[0]
		}
		inventories := len(Must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, g.Nodes[0])))
		for i, c := range []struct {
			verdict api.DiskVerdict
			want    api.DiskCondition
			age     time.Duration
		}{
			{api.DiskVerdict{Condition: api.DiskHealthy, AgeSeconds: 30}, api.DiskHealthy, 30 * time.Second},
			{api.DiskVerdict{Condition: api.DiskPending}, api.DiskHealthy, 90 * time.Second},
			{api.DiskVerdict{Condition: "excellent"}, api.DiskUnknown, 150 * time.Second},
			{api.DiskVerdict{Condition: api.DiskFailing, Reason: "worn"}, api.DiskFailing, 0},
			{api.DiskVerdict{Condition: api.DiskUnknown}, api.DiskFailing, time.Minute},
			{api.DiskVerdict{Condition: api.DiskHealthy, AgeSeconds: math.MaxInt64}, api.DiskFailing, 2 * time.Minute},
			{api.DiskVerdict{Condition: api.DiskUnknown, FileSystemErrors: "1 read error"}, api.DiskFailing, 3 * time.Minute},
			{api.DiskVerdict{Condition: api.DiskFailing, Reason: "worn out"}, api.DiskFailing, 0},
			{api.DiskVerdict{Condition: api.DiskHealthy}, api.DiskHealthy, 0},
			{api.DiskVerdict{Condition: api.DiskHealthy, FileSystemErrors: "1 read error"}, api.DiskWarning, 0},
			{api.DiskVerdict{Condition: api.DiskPending}, api.DiskWarning, time.Minute},
			{api.DiskVerdict{Condition: api.DiskWarning, Reason: "pending sectors"}, api.DiskWarning, 0},
			{api.DiskVerdict{Condition: api.DiskHealthy}, api.DiskHealthy, 0},
			{api.DiskVerdict{Condition: api.DiskHealthy}, api.DiskHealthy, 0},
		} {
			reportVerdict(g, c.verdict, disk)
			if h := listed().Health; h.Condition != c.want || g.Now.Sub(h.CheckedAt) != c.age {
				t.Errorf("verdict %d at %v: %+v, want %s, %v old", i, g.Now, h, c.want, c.age)
			}
			if n := Must[map[string]int](t)(s.Hardware.CountDiskHealth(ctx))["failing"]; (n == 1) != (c.want == api.DiskFailing) {
				t.Errorf("verdict %d: %d disks count as failing", i, n)
			}
		}
		const wantEvents = "adopt_disk disk_failing disk_recovered disk_warning disk_recovered"
		if got := strings.Join(events(g, id), " "); got != wantEvents {
			t.Errorf("events: %s", got)
		}
		if n := len(Must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, g.Nodes[0]))); n != inventories {
			t.Errorf("verdicts added %d inventories", n-inventories)
		}
		for i, want := range []api.DiskCondition{api.DiskHealthy, api.DiskUnknown} {
			if err := s.Hardware.ExpireDiskVerdicts(ctx, g.Now.Add(api.DiskVerdictTTL+time.Duration(i)*time.Second)); err != nil || listed().Health.Condition != want {
				t.Errorf("%d s after the TTL: %+v, %v", i, listed().Health, err)
			}
		}
		reportVerdict(g, api.DiskVerdict{Condition: api.DiskFailing}, disk)
		g.ReportDisks(0)
		if d := listed(); !d.Health.Failing() || d.Slot != "sdx" {
			t.Errorf("after it was pulled: %+v", d)
		}
		CheckStore(t, s)
	})
}

func TestUnusableDiskStaysAdopted(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), NewDiskFixture(t, s)
		for serial, keepsWWN := range map[string]bool{"A1": true, "B2": false} {
			disk := DiskInSlot("sdx", serial)
			disk.WWN = "0x5000c500a1b2c3" + serial
			g.ReportDisks(0, disk)
			id := Must[api.AdoptedDisk](t)(g.Adopt(0, serial)).ID
			dead := disk
			if dead.Size, dead.Unusable = 0, "it reports no capacity"; !keepsWWN {
				dead.WWN = ""
			}
			for _, now := range [][]api.HardwareDisk{{dead}, nil, {dead}, {disk}} {
				g.ReportDisks(0, now...)
				want := ""
				if len(now) > 0 {
					want = now[0].Unusable
				}
				d := Must[[]api.NodeDisk](t)(api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{Search: id}))[0]
				others := Must[[]api.UnadoptedDisk](t)(api.All(ctx, s.Hardware.UnadoptedDisks, api.UnadoptedDiskFilter{}))
				if got := display.WhyUnusable(d); got != want || len(others) > 0 {
					t.Errorf("with %+v: unusable because %q; unadopted: %+v", now, got, others)
				}
			}
			if got := strings.Join(events(g, id), " "); got != "adopt_disk disk_missing disk_returned" {
				t.Errorf("events: %s", got)
			}
		}
		CheckStore(t, s)
	})
}

func TestOnlyAPersonAdoptsADoubtfulDisk(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), NewDiskFixture(t, s)
		p := Must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		p.AdoptDisks = api.AdoptAuto
		Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(ctx, p))
		Must[api.FirmwareMinimum](t)(s.At(StartTime, Ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "Old", Version: "1.1"}))
		old := func(serial string) api.HardwareDisk {
			d := DiskInSlot("sdx", serial)
			d.Model = "Old"
			return d
		}
		updated := old("C")
		updated.Firmware = "1.1"
		for _, c := range []struct {
			disk      api.HardwareDisk
			condition api.DiskCondition
			adopted   bool
			warning   string
		}{
			{DiskInSlot("sdx", "A"), api.DiskPending, false, ""},
			{DiskInSlot("sdx", "A"), api.DiskUnknown, true, ""},
			{DiskInSlot("sdx", "B"), api.DiskFailing, false, "is failing"},
			{old("C"), api.DiskHealthy, false, "is 1.0; 1.1 is the minimum"},
			{updated, api.DiskHealthy, true, ""},
			{old("D"), api.DiskHealthy, false, "is 1.0; 1.1 is the minimum"},
		} {
			reportVerdict(g, api.DiskVerdict{Condition: c.condition}, c.disk)
			if adopted := g.DiskBySerial(0, c.disk.Serial).ID != ""; adopted != c.adopted {
				t.Errorf("%+v: adopted is %v", c, adopted)
			}
			if c.warning == "" {
				continue
			}
			if u := Must[[]api.UnadoptedDisk](t)(api.All(ctx, s.Hardware.UnadoptedDisks, api.UnadoptedDiskFilter{})); len(u) != 1 || !strings.Contains(strings.Join(u[0].Warnings, ""), c.warning) {
				t.Errorf("%+v: listed as %+v", c, u)
			}
		}
		if d := Must[api.AdoptedDisk](t)(g.Adopt(0, "D")); len(d.Warnings) != 1 {
			t.Errorf("adopted by a person: %+v", d)
		}
	})
}

func TestPoolEvents(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		node := NewDiskFixture(t, s).Nodes[0]
		pool := func(second inventory.MemberState, busy string) *inventory.Pool {
			return &inventory.Pool{Busy: busy, Groups: []inventory.PoolGroup{{Type: "mirror", FaultTolerance: 1,
				Members: []inventory.PoolMember{{Name: "a", State: inventory.MemberOnline}, {Name: "b", State: second}}}}}
		}
		for i, c := range []struct {
			pool *inventory.Pool
			want []string
		}{
			{pool(inventory.MemberOnline, ""), nil},
			{pool(inventory.MemberFailing, ""), []string{"pool_degraded"}},
			{nil, nil},
			{pool(inventory.MemberAbsent, ""), nil},
			{pool(inventory.MemberOnline, "resilver"), nil},
			{pool(inventory.MemberOnline, ""), []string{"pool_recovered"}},
			{pool(inventory.MemberOnline, "balance"), nil},
		} {
			head := Must[int64](t)(s.Head(t.Context()))
			ReportProfile(t, s, node, inventory.Profile{Pool: c.pool})
			if got := NodeAuditActions(t, s, node, head); !slices.Equal(got, c.want) {
				t.Errorf("report %d: events %q, want %q", i, got, c.want)
			}
		}
	})
}

// A node that never connected, and one that only sends heartbeats, as SmartOS does.
func TestOutageOfNodesWithoutALink(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), NewDiskFixture(t, s)
		for _, c := range []struct {
			minute    time.Duration
			heartbeat bool
			want      string // the events of the two nodes
		}{{9, true, "/"}, {10, false, "outage_began/"}, {18, false, "/"}, {19, false, "/outage_began"}, {600, false, "/"}, {601, true, "/outage_ended"}, {611, false, "/outage_began"}} {
			now, head := StartTime.Add(c.minute*time.Minute), Must[int64](t)(s.Head(ctx))
			if c.heartbeat {
				s.RecordHeartbeat(now, MachineNo(2).UUID)
			}
			if err := s.FlushLastSeen(ctx, now); err != nil {
				t.Fatal(err)
			}
			for range 2 { // as by two replicas
				Must[int](t)(s.Delivery.EmitOutages(ctx, now, 10*time.Minute))
			}
			if got := strings.Join(NodeAuditActions(t, s, g.Nodes[0], head), "+") + "/" + strings.Join(NodeAuditActions(t, s, g.Nodes[1], head), "+"); got != c.want {
				t.Errorf("minute %d: events %q, want %q", c.minute, got, c.want)
			}
		}
	})
}
