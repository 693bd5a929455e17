package fleet

import (
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// reportVerdict is like reportDisks for the first node, with a verdict on each of ds.
func (g *diskFixture) reportVerdict(v api.DiskVerdict, ds ...api.HardwareDisk) {
	g.t.Helper()
	g.now = g.now.Add(time.Minute)
	h := hardwareWith(machineNo(1), append(poolDisks(machineNo(1)), ds...)...)
	for _, d := range ds {
		v.Path = d.Path
		h.DiskVerdicts = append(h.DiskVerdicts, v)
	}
	for range 2 {
		if err := g.s.At(g.now, api.Caller{NodeID: g.nodes[0]}).LinkHardware(g.t.Context(), h); err != nil {
			g.t.Fatal(err)
		}
	}
}

func TestDiskVerdicts(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g, disk := t.Context(), newDiskFixture(t, s), diskInSlot("sdx", "X1")
		g.reportDisks(0, disk)
		id := must[api.AdoptedDisk](t)(g.adopt(0, "X1")).ID
		listed := func() api.NodeDisk {
			return must[[]api.NodeDisk](t)(api.All(ctx, s.Hardware.ListDisks, api.DiskFilter{Search: id}))[0]
		}
		inventories := len(must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, g.nodes[0])))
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
			{api.DiskVerdict{Condition: api.DiskFailing, Reason: "worn out"}, api.DiskFailing, 0},
			{api.DiskVerdict{Condition: api.DiskHealthy}, api.DiskHealthy, 0},
			{api.DiskVerdict{Condition: api.DiskHealthy}, api.DiskHealthy, 0},
		} {
			g.reportVerdict(c.verdict, disk)
			if h := listed().Health; h.Condition != c.want || g.now.Sub(h.CheckedAt) != c.age {
				t.Errorf("verdict %d at %v: %+v, want %s, %v old", i, g.now, h, c.want, c.age)
			}
			if n := must[map[string]int](t)(s.Hardware.CountDiskHealth(ctx))["failing"]; (n == 1) != (c.want == api.DiskFailing) {
				t.Errorf("verdict %d: %d disks count as failing", i, n)
			}
		}
		if got := strings.Join(g.events(id), " "); got != "adopt_disk disk_failing disk_recovered" {
			t.Errorf("events: %s", got)
		}
		if n := len(must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, g.nodes[0]))); n != inventories {
			t.Errorf("verdicts added %d inventories", n-inventories)
		}
		for i, want := range []api.DiskCondition{api.DiskHealthy, api.DiskUnknown} {
			if err := s.Hardware.ExpireDiskVerdicts(ctx, g.now.Add(api.DiskVerdictTTL+time.Duration(i)*time.Second)); err != nil || listed().Health.Condition != want {
				t.Errorf("%d s after the TTL: %+v, %v", i, listed().Health, err)
			}
		}
		g.reportVerdict(api.DiskVerdict{Condition: api.DiskFailing}, disk)
		g.reportDisks(0)
		if d := listed(); !d.Health.Failing() || d.Slot != "sdx" {
			t.Errorf("after it was pulled: %+v", d)
		}
		checkStore(t, s)
	})
}

func TestOnlyAPersonAdoptsADoubtfulDisk(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newDiskFixture(t, s)
		p := must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		p.AdoptDisks = api.AdoptAuto
		must[api.BootPolicy](t)(s.At(startTime, ada).SetBootPolicy(ctx, p))
		must[api.FirmwareMinimum](t)(s.At(startTime, ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "Old", Version: "1.1"}))
		old := func(serial string) api.HardwareDisk {
			d := diskInSlot("sdx", serial)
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
			{diskInSlot("sdx", "A"), api.DiskPending, false, ""},
			{diskInSlot("sdx", "A"), api.DiskUnknown, true, ""},
			{diskInSlot("sdx", "B"), api.DiskFailing, false, "is failing"},
			{old("C"), api.DiskHealthy, false, "is 1.0; 1.1 is the minimum"},
			{updated, api.DiskHealthy, true, ""},
			{old("D"), api.DiskHealthy, false, "is 1.0; 1.1 is the minimum"},
		} {
			g.reportVerdict(api.DiskVerdict{Condition: c.condition}, c.disk)
			if adopted := g.diskBySerial(0, c.disk.Serial).ID != ""; adopted != c.adopted {
				t.Errorf("%+v: adopted is %v", c, adopted)
			}
			if c.warning == "" {
				continue
			}
			if u := must[[]api.UnadoptedDisk](t)(api.All(ctx, s.Hardware.UnadoptedDisks, api.UnadoptedDiskFilter{})); len(u) != 1 || !strings.Contains(strings.Join(u[0].Warnings, ""), c.warning) {
				t.Errorf("%+v: listed as %+v", c, u)
			}
		}
		if d := must[api.AdoptedDisk](t)(g.adopt(0, "D")); len(d.Warnings) != 1 {
			t.Errorf("adopted by a person: %+v", d)
		}
	})
}

func TestPoolEvents(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		node := newDiskFixture(t, s).nodes[0]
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
			head := must[int64](t)(s.Head(t.Context()))
			reportProfile(t, s, node, inventory.Profile{Pool: c.pool})
			if got := nodeAuditActions(t, s, node, head); !slices.Equal(got, c.want) {
				t.Errorf("report %d: events %q, want %q", i, got, c.want)
			}
		}
	})
}

// A node that never connected, and one that only sends heartbeats, as SmartOS does.
func TestOutageOfNodesWithoutALink(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newDiskFixture(t, s)
		for _, c := range []struct {
			minute    time.Duration
			heartbeat bool
			want      string // the events of the two nodes
		}{{9, true, "/"}, {10, false, "disconnected/"}, {18, false, "/"}, {19, false, "/disconnected"}, {600, false, "/"}, {601, true, "/reconnected"}, {611, false, "/disconnected"}} {
			now, head := startTime.Add(c.minute*time.Minute), must[int64](t)(s.Head(ctx))
			if c.heartbeat {
				s.RecordHeartbeat(now, machineNo(2).uuid)
			}
			if err := s.FlushLastSeen(ctx, now); err != nil {
				t.Fatal(err)
			}
			for range 2 { // as by two replicas
				must[int](t)(s.Delivery.EmitOutages(ctx, now, 10*time.Minute))
			}
			if got := strings.Join(nodeAuditActions(t, s, g.nodes[0], head), "+") + "/" + strings.Join(nodeAuditActions(t, s, g.nodes[1], head), "+"); got != c.want {
				t.Errorf("minute %d: events %q, want %q", c.minute, got, c.want)
			}
		}
	})
}
