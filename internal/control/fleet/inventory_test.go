package fleet

import (
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// hardwareWith returns an agent's hardware report with the given disks.
func hardwareWith(b testMachine, ds ...api.HardwareDisk) api.Hardware {
	return api.Hardware{Vendor: "QEMU", Product: "Standard PC", Serial: b.serial, MemoryMiB: 2048, Disks: ds}
}

func diskInSlot(slot, serial string, contents ...api.Content) api.HardwareDisk {
	return api.HardwareDisk{Disk: api.Disk{Path: "/dev/" + slot, Serial: serial, Size: 10 << 30, Contents: contents}, Slot: slot, Firmware: "1.0"}
}

// poolDisks returns the pool disks that a machine was set up with.
func poolDisks(b testMachine) []api.HardwareDisk {
	var all []api.HardwareDisk
	for _, d := range b.disks() {
		all = append(all, diskInSlot(strings.TrimPrefix(d.Path, "/dev/"), d.Serial, api.Content{Kind: "zpool", Name: "zones"}))
	}
	return all
}

// diskFixture is a fixture of two nodes whose agents report hardware.
type diskFixture struct {
	t     *testing.T
	s     *Fleet
	now   time.Time
	nodes [2]string
}

func newDiskFixture(t *testing.T, s *Fleet) *diskFixture {
	g := &diskFixture{t: t, s: s, now: startTime}
	setUpSite(t, s)
	for i := range g.nodes {
		setUpNode(t, s, machineNo(i+1), startTime)
		g.nodes[i] = must[api.Registration](t)(s.Registration.Registration(t.Context(), machineNo(i+1).uuid)).NodeID
	}
	return g
}

// reportDisks advances the clock by a minute and reports a node's disks, twice.
func (g *diskFixture) reportDisks(i int, ds ...api.HardwareDisk) {
	g.t.Helper()
	g.now = g.now.Add(time.Minute)
	for range 2 {
		if err := g.s.At(g.now, api.Caller{NodeID: g.nodes[i]}).LinkHardware(g.t.Context(), hardwareWith(machineNo(i+1), append(poolDisks(machineNo(i+1)), ds...)...)); err != nil {
			g.t.Fatal(err)
		}
	}
}

func (g *diskFixture) adopt(i int, disk string) (api.AdoptedDisk, error) {
	g.now = g.now.Add(time.Second)
	return g.s.At(g.now, ada).AdoptDisk(g.t.Context(), g.nodes[i], api.AdoptDiskRequest{Disk: disk})
}

// diskBySerial returns the node's newest disk with a serial number.
func (g *diskFixture) diskBySerial(i int, serial string) (d api.NodeDisk) {
	g.t.Helper()
	for _, k := range must[api.NodeDetail](g.t)(g.s.Nodes.LoadNode(g.t.Context(), g.nodes[i])).Disks {
		if k.Disk.Serial == serial {
			d = k
		}
	}
	return d
}

func (g *diskFixture) unadopted() (words []string) {
	g.t.Helper()
	for _, u := range must[[]api.UnadoptedDisk](g.t)(api.All(g.t.Context(), g.s.Hardware.UnadoptedDisks, api.UnadoptedDiskFilter{})) {
		word := u.Disk.Serial
		if u.PreviousDiskID != "" {
			word += " again"
		}
		if u.Refused != "" {
			word += " refused"
		}
		words = append(words, word)
	}
	return words
}

func (g *diskFixture) events(id string) (actions []string) {
	g.t.Helper()
	for _, e := range must[[]api.AuditEntry](g.t)(api.All(g.t.Context(), g.s.Audit, api.AuditFilter{Subject: "disk/" + id})) {
		actions = append(actions, e.Action)
	}
	return actions
}

// decommission expunges a disk and simulates the agent's confirmation.
func (g *diskFixture) decommission(id string) {
	g.t.Helper()
	must[api.NodeDisk](g.t)(g.s.Hardware.ChangeDisk(g.t.Context(), g.now, ada, id, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: id, Reason: "reads fail"}))
	execSQL(g.t, g.s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+id+"'")
}

// A machine that returns as a new node with unchanged hardware has its disks listed again.
func TestInventoryOfReenrolledMachine(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g, b := &diskFixture{t: t, s: s, now: startTime}, machineNo(1)
		for range 2 {
			if err := tryEnroll(t, s, "token", b); err != nil {
				t.Fatal(err)
			}
			g.nodes[0] = must[api.Registration](t)(s.Registration.Registration(t.Context(), b.uuid)).NodeID
			g.reportDisks(0, diskInSlot("sdx", "X1"))
			if got := g.unadopted(); !slices.Contains(got, "X1") {
				t.Errorf("unadopted: %q, want X1 among them", got)
			}
			must[api.Registration](t)(s.At(g.now, ada).TransitionRegistration(t.Context(), b.uuid, lifecycle.Disable))
			if err := s.At(g.now, ada).DeleteRegistration(t.Context(), b.uuid); err != nil { // this decommissions its node
				t.Fatal(err)
			}
		}
	})
}

func TestCollections(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		announceAndSurvey(t, s, machineNo(1), startTime)
		before := must[[]api.UnadoptedMachine](t)(api.All(ctx, s.Hardware.UnadoptedMachines, api.UnadoptedMachineFilter{}))
		if len(before) != 1 || before[0].Serial != machineNo(1).serial || before[0].Part != "Standard PC" || before[0].State != "awaiting_setup" {
			t.Errorf("unadopted: %+v", before)
		}
		b := machineNo(2)
		setUpNode(t, s, b, startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)).NodeID
		if all := must[[]api.UnadoptedMachine](t)(api.All(ctx, s.Hardware.UnadoptedMachines, api.UnadoptedMachineFilter{})); len(all) != 1 {
			t.Errorf("unadopted: %+v", all)
		}
		// Collections from before the adoption stay in the history.
		all := must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, node))
		if len(all) < 2 || all[len(all)-1].Source != api.SourceSysinfo || all[len(all)-2].Source != api.SourceSurvey || all[len(all)-2].NodeID != "" {
			t.Errorf("history: %+v", all)
		}
		by := api.Caller{NodeID: node}
		kept := int64(len(all))
		for i := range int64(3) {
			h := hardwareWith(b, poolDisks(b)...)
			h.MemoryMiB = 2048 << i
			h.ForeignScanned, h.Foreign = true, []api.ForeignName{{Kind: "container", Name: "db"}}
			for range 2 {
				if err := s.At(startTime.Add(time.Duration(i)*time.Hour), by).LinkHardware(ctx, h); err != nil {
					t.Fatal(err)
				}
			}
		}
		// A refresh is less detailed than the agent's report, and adds no collection.
		c := must[api.Collection](t)(s.Hardware.NodeInventory(ctx, node, 0))
		if c.Number != kept+3 || c.NodeID != node || c.Hardware.MemoryMiB != 8192 || !c.CollectedAt.Equal(startTime.Add(2*time.Hour)) || len(c.Warnings) != 0 {
			t.Errorf("newest: %+v", c)
		}
		if d := must[api.HardwareDiff](t)(s.Hardware.DiffInventory(ctx, node, 0, 0)); d.From.Number != kept+2 || len(d.Changes) != 1 || d.Changes[0].Part != "memory" {
			t.Errorf("diff: %+v", d)
		}
		if d := must[api.HardwareDiff](t)(s.Hardware.DiffInventory(ctx, node, kept+1, kept+3)); d.Changes[0].From != "2048 MiB" || d.Changes[0].To != "8192 MiB" {
			t.Errorf("diff: %+v", d)
		}
		_, err := s.Hardware.NodeInventory(ctx, node, 99)
		wantCode(t, err, api.CodeNotFound)
		_, err = s.Hardware.NodeInventory(ctx, "no-such-node", 0)
		wantCode(t, err, api.CodeNotFound)

		// Foreign workloads reflect the last complete scan.
		if f := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Foreign; len(f) != 1 || f[0].Name != "db" || !f[0].FirstSeen.Equal(startTime) {
			t.Errorf("foreign: %+v", f)
		}
		h := hardwareWith(b, poolDisks(b)...)
		if err := s.At(startTime, by).LinkHardware(ctx, h); err != nil { // no scan was made
			t.Fatal(err)
		}
		if f := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Foreign; len(f) != 1 {
			t.Errorf("foreign: %+v", f)
		}
		h.ForeignScanned = true
		if err := s.At(startTime, by).LinkHardware(ctx, h); err != nil {
			t.Fatal(err)
		}
		if f := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Foreign; len(f) != 0 {
			t.Errorf("foreign: %+v", f)
		}

		// Only the newest collections are retained.
		for i := range int64(store.MaxCollections + 2) {
			h.MemoryMiB = 100 + i
			if err := s.At(startTime, by).LinkHardware(ctx, h); err != nil {
				t.Fatal(err)
			}
		}
		if all := must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, node)); len(all) != store.MaxCollections {
			t.Errorf("%d collections retained", len(all))
		}
		checkStore(t, s)
	})
}

// An unapproved machine has few collections, and none once it is deleted.
func TestCollectionsOfUnapprovedMachines(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		announceAndSurvey(t, s, machineNo(1), startTime)
		for i := range store.MaxUnadoptedCollections + 3 {
			a := machineNo(1).announcement("s1")
			a.Sysinfo = []byte(strings.Replace(string(a.Sysinfo), `"2048"`, `"`+strings.Repeat("9", i+1)+`"`, 1))
			must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, a))
		}
		count := func(table string) (n int) {
			if err := rawDB(t, s).QueryRow("SELECT count(*) FROM " + table).Scan(&n); err != nil {
				t.Fatal(err)
			}
			return n
		}
		if n := count("collections"); n != store.MaxUnadoptedCollections {
			t.Errorf("%d collections of an unapproved machine", n)
		}
		if count("disk_locations") == 0 {
			t.Error("no disk locations were recorded")
		}
		if err := s.At(startTime, ada).DeleteRegistration(ctx, machineNo(1).uuid); err != nil {
			t.Fatal(err)
		}
		if n, m := count("collections"), count("disk_locations"); n+m != 0 {
			t.Errorf("%d collections and %d disk locations of a deleted machine", n, m)
		}
	})
}

// An adopted disk is marked missing when it is pulled and unmarked when it returns. Its
// policy and state do not change.
func TestDiskMissingAndReinserted(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newDiskFixture(t, s)
		if _, err := g.adopt(0, "X1"); !api.IsCode(err, api.CodeConflict) {
			t.Fatalf("before the agent reported its disks: %v", err)
		}
		g.reportDisks(0, diskInSlot("sdx", "X1"))
		if got := g.unadopted(); !slices.Equal(got, []string{"X1"}) {
			t.Errorf("unadopted: %q", got)
		}
		if _, err := g.adopt(0, "X9"); !api.IsCode(err, api.CodeNotFound) {
			t.Errorf("unknown disk: %v", err)
		}
		first := must[api.AdoptedDisk](t)(g.adopt(0, "x1"))
		if first.Policy != api.DiskPolicyInService || first.State != api.DiskInService || first.Member || first.Disk.Serial != "X1" {
			t.Errorf("adopted: %+v", first)
		}
		if again := must[api.AdoptedDisk](t)(g.adopt(0, "X1")); again.ID != first.ID {
			t.Errorf("adopted twice: %+v", again)
		}
		if d := g.diskBySerial(0, machineNo(1).serial+"-B"); !d.Member || d.MissingSince != nil {
			t.Errorf("pool member: %+v", d)
		}
		if got := g.unadopted(); len(got) != 0 {
			t.Errorf("unadopted: %q", got)
		}

		g.reportDisks(0) // it was pulled
		if d := g.diskBySerial(0, "X1"); d.MissingSince == nil || !d.MissingSince.Equal(g.now) || d.Policy != first.Policy || d.State != first.State {
			t.Errorf("pulled: %+v", d)
		}
		g.reportDisks(0, diskInSlot("sdq", "X1")) // put back in another slot
		if d := g.diskBySerial(0, "X1"); d.MissingSince != nil || d.ID != first.ID || d.Policy != first.Policy || d.State != first.State {
			t.Errorf("put back: %+v", d)
		}
		if got := g.events(first.ID); !slices.Equal(got, []string{"adopt_disk", hardware.ActionDiskMissing, hardware.ActionDiskReturned}) {
			t.Errorf("events: %q", got)
		}
		g.reportDisks(0, diskInSlot("sdz", "X1"))
		d := must[api.HardwareDiff](t)(s.Hardware.DiffInventory(t.Context(), g.nodes[0], 0, 0))
		if len(d.Changes) != 1 || d.Changes[0].Change != "moved" || d.Changes[0].From != "sdq" || d.Changes[0].To != "sdz" {
			t.Errorf("the other slot: %+v", d.Changes)
		}
		checkStore(t, s)
	})
}

// An operator can adopt an expunged disk again under a new ID. A disk that holds data
// is always rejected.
func TestReadoptDisk(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newDiskFixture(t, s)
		g.reportDisks(0, diskInSlot("sdx", "X1"))
		first := must[api.AdoptedDisk](t)(g.adopt(0, "X1"))
		must[api.NodeDisk](t)(s.Hardware.ChangeDisk(t.Context(), g.now, ada, first.ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: "X1", Reason: "reads fail"}))
		if _, err := g.adopt(0, "X1"); !api.IsCode(err, api.CodeConflict) {
			t.Errorf("before the agent released it: %v", err)
		}
		execSQL(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+first.ID+"'")
		g.reportDisks(0)
		g.reportDisks(0, diskInSlot("sdx", "X1")) // reinserting it does not adopt it
		if got := g.unadopted(); !slices.Equal(got, []string{"X1 again"}) {
			t.Errorf("unadopted: %q", got)
		}
		g.reportDisks(0, diskInSlot("sdx", "X1", api.Content{Kind: "zpool", Name: "tank"}))
		_, err := g.adopt(0, "X1")
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "zpool tank") || !strings.Contains(err.Error(), "then erase the disk") {
			t.Errorf("with an old pool: %v", err)
		}
		g.reportDisks(0, diskInSlot("sdx", "X1"))
		second := must[api.AdoptedDisk](t)(g.adopt(0, "X1"))
		if second.ID == first.ID || second.State != api.DiskInService {
			t.Errorf("adopted again: %+v", second)
		}
		if d := must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), g.nodes[0])); len(d.Disks) != 4 {
			t.Errorf("the decommissioned disk must stay listed: %+v", d.Disks)
		}
		g.reportDisks(0, diskInSlot("sdx", "X1"), api.HardwareDisk{Disk: api.Disk{Path: "/dev/sdn", Size: 1}})
		if _, err := g.adopt(0, "/dev/sdn"); !api.IsCode(err, api.CodeConflict) {
			t.Errorf("disk without an identity: %v", err)
		}
		checkStore(t, s)
	})
}

// A disk that appears in another node cannot be in service on both.
func TestDiskInAnotherNode(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newDiskFixture(t, s)
		g.reportDisks(0, diskInSlot("sdx", "X1"))
		first := must[api.AdoptedDisk](t)(g.adopt(0, "X1"))
		g.reportDisks(1)
		g.reportDisks(0)
		g.reportDisks(1, diskInSlot("sdy", "X1"))
		_, err := g.adopt(1, "X1")
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "the missing disk "+first.Title()+" of node") {
			t.Errorf("%v", err)
		}
		if got := g.unadopted(); !slices.Equal(got, []string{"X1 refused"}) {
			t.Errorf("unadopted: %q", got)
		}
		removed := must[api.HardwareDiff](t)(s.Hardware.DiffInventory(t.Context(), g.nodes[0], 0, 0))
		if e := removed.Changes[0].OtherLocation; removed.Changes[0].Change != "removed" || e == nil || e.NodeID != g.nodes[1] || e.Until != nil || e.Slot != "sdy" {
			t.Errorf("destination: %+v %+v", removed.Changes, e)
		}
		added := must[api.HardwareDiff](t)(s.Hardware.DiffInventory(t.Context(), g.nodes[1], 0, 0))
		if e := added.Changes[0].OtherLocation; added.Changes[0].Change != "added" || e == nil || e.NodeID != g.nodes[0] || e.Until == nil {
			t.Errorf("origin: %+v %+v", added.Changes, e)
		}
		g.decommission(first.ID)
		second := must[api.AdoptedDisk](t)(g.adopt(1, "X1"))
		if second.NodeID != g.nodes[1] || second.ID == first.ID {
			t.Errorf("%+v", second)
		}
		checkStore(t, s)
	})
}

// Automatic adoption takes new, empty disks. It skips disks that were adopted before,
// hold data, belong to another node or are removable.
func TestAdoptByPolicy(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newDiskFixture(t, s)
		p := must[api.BootPolicy](t)(s.Netboot.BootPolicy(t.Context()))
		if p.AdoptDisks = "always"; errorOf(s.At(startTime, ada).SetBootPolicy(t.Context(), p)) == nil {
			t.Error("an invalid policy was accepted")
		}
		g.reportDisks(0, diskInSlot("sdx", "X1"))
		if d := g.diskBySerial(0, "X1"); d.ID != "" {
			t.Errorf("adopted without a request: %+v", d)
		}
		p.AdoptDisks = api.AdoptAuto
		must[api.BootPolicy](t)(s.At(startTime, ada).SetBootPolicy(t.Context(), p))
		stick := diskInSlot("sdu", "U1")
		stick.Removable = true
		g.reportDisks(0, diskInSlot("sdx", "X1"), diskInSlot("sdy", "Y1", api.Content{Kind: "ext4"}), stick)
		x := g.diskBySerial(0, "X1")
		if x.State != api.DiskInService || x.Member {
			t.Errorf("by policy: %+v", x)
		}
		if got := g.unadopted(); !slices.Equal(got, []string{"U1", "Y1 refused"}) {
			t.Errorf("unadopted: %q", got)
		}
		g.reportDisks(1, diskInSlot("sdq", "X1"))
		if d := g.diskBySerial(1, "X1"); d.ID != "" {
			t.Errorf("a disk of another node: %+v", d)
		}
		// The data on an in-service disk is muster's own, so it does not block a
		// repeated adoption.
		g.reportDisks(0, diskInSlot("sdx", "X1", api.Content{Kind: "ext4"}))
		if again := must[api.AdoptedDisk](t)(g.adopt(0, "X1")); again.ID != x.ID {
			t.Errorf("adopted again: %+v", again)
		}
		g.decommission(x.ID)
		g.reportDisks(0)
		g.reportDisks(0, diskInSlot("sdx", "X1"))
		if d := g.diskBySerial(0, "X1"); d.ID != x.ID || d.State != api.DiskDecommissioned {
			t.Errorf("previously adopted disk: %+v", d)
		}
		must[api.AdoptedDisk](t)(g.adopt(0, "X1"))
		checkStore(t, s)
	})
}

func TestFirmwareMinimums(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newDiskFixture(t, s)
		ctx := t.Context()
		for range 2 {
			m := must[api.FirmwareMinimum](t)(s.At(startTime, ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Vendor: "ATA", Part: " Disk  9 ", Version: "1.1"}))
			if m.Part != "Disk 9" || m.SetBy != "operator:ada" {
				t.Errorf("%+v", m)
			}
		}
		if es := must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "firmware"})); len(es) != 1 {
			t.Errorf("%+v", es)
		}
		old := diskInSlot("sdx", "X1")
		old.Vendor, old.Model = "ATA", "disk 9"
		g.reportDisks(0, old)
		if c := must[api.Collection](t)(s.Hardware.NodeInventory(ctx, g.nodes[0], 0)); len(c.Warnings) != 1 || !strings.Contains(c.Warnings[0], "1.1 is the minimum") {
			t.Errorf("%q", c.Warnings)
		}
		if d := must[api.AdoptedDisk](t)(g.adopt(0, "X1")); len(d.Warnings) != 1 {
			t.Errorf("%+v", d)
		}
		if err := s.At(startTime, ada).RemoveFirmwareMinimum(ctx, "ATA", "Disk 9"); err != nil {
			t.Fatal(err)
		}
		wantCode(t, s.At(startTime, ada).RemoveFirmwareMinimum(ctx, "ATA", "Disk 9"), api.CodeNotFound)
		if all := must[[]api.FirmwareMinimum](t)(s.Hardware.FirmwareMinimums(ctx)); len(all) != 0 {
			t.Errorf("%+v", all)
		}
		_, err := s.At(startTime, ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Vendor: "ATA", Version: "1"})
		wantCode(t, err, api.CodeInvalid)
		checkStore(t, s)
	})
}
