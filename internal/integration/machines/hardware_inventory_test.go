package machines_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

func unadopted(g *DiskFixture) (words []string) {
	g.T.Helper()
	for _, u := range Must[[]api.UnadoptedDisk](g.T)(api.All(g.T.Context(), g.Fixture.Hardware.UnadoptedDisks, api.UnadoptedDiskFilter{})) {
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

func events(g *DiskFixture, id string) (actions []string) {
	g.T.Helper()
	for _, e := range Must[[]api.AuditEntry](g.T)(api.All(g.T.Context(), g.Fixture.Audit, api.AuditFilter{Subject: "disk/" + id})) {
		actions = append(actions, e.Action)
	}
	return actions
}

// decommission expunges a disk and simulates the agent's confirmation.
func decommission(g *DiskFixture, id string) {
	g.T.Helper()
	Must[api.NodeDisk](g.T)(g.Fixture.Hardware.ChangeDisk(g.T.Context(), g.Now, Ada, id, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: id, Reason: "reads fail"}))
	ExecSQL(g.T, g.Fixture, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+id+"'")
}

// A machine that returns as a new node with unchanged hardware has its disks listed again.
func TestInventoryOfReenrolledMachine(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g, b := &DiskFixture{T: t, Fixture: s, Now: StartTime}, MachineNo(1)
		for range 2 {
			if err := TryEnroll(t, s, "token", b); err != nil {
				t.Fatal(err)
			}
			g.Nodes[0] = Must[api.Registration](t)(s.Registration.Registration(t.Context(), b.UUID)).NodeID
			g.ReportDisks(0, DiskInSlot("sdx", "X1"))
			if got := unadopted(g); !slices.Contains(got, "X1") {
				t.Errorf("unadopted: %q, want X1 among them", got)
			}
			Must[api.Registration](t)(s.At(g.Now, Ada).TransitionRegistration(t.Context(), b.UUID, lifecycle.Disable))
			if err := s.At(g.Now, Ada).DeleteRegistration(t.Context(), b.UUID, b.UUID); err != nil { // this decommissions its node
				t.Fatal(err)
			}
		}
	})
}

func TestCollections(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		AnnounceAndSurvey(t, s, MachineNo(1), StartTime)
		before := Must[[]api.UnadoptedMachine](t)(api.All(ctx, s.Hardware.UnadoptedMachines, api.UnadoptedMachineFilter{}))
		if len(before) != 1 || before[0].Serial != MachineNo(1).Serial || before[0].Part != "Standard PC" || before[0].State != "awaiting_setup" {
			t.Errorf("unadopted: %+v", before)
		}
		b := MachineNo(2)
		SetUpNode(t, s, b, StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)).NodeID
		if all := Must[[]api.UnadoptedMachine](t)(api.All(ctx, s.Hardware.UnadoptedMachines, api.UnadoptedMachineFilter{})); len(all) != 1 {
			t.Errorf("unadopted: %+v", all)
		}
		// Collections from before the adoption stay in the history.
		all := Must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, node))
		if len(all) < 2 || all[len(all)-1].Source != api.SourceSysinfo || all[len(all)-2].Source != api.SourceSurvey || all[len(all)-2].NodeID != "" {
			t.Errorf("history: %+v", all)
		}
		by := api.Caller{NodeID: node}
		kept := int64(len(all))
		for i := range int64(3) {
			h := HardwareWith(b, PoolDisks(b)...)
			h.MemoryMiB = 2048 << i
			h.ForeignScanned, h.Foreign = true, []api.ForeignName{{Kind: "container", Name: "db"}}
			for range 2 {
				if err := s.At(StartTime.Add(time.Duration(i)*time.Hour), by).LinkHardware(ctx, h); err != nil {
					t.Fatal(err)
				}
			}
		}
		// A refresh is less detailed than the agent's report, and adds no collection.
		c := Must[api.Collection](t)(s.Hardware.NodeInventory(ctx, node, 0))
		if c.Number != kept+3 || c.NodeID != node || c.Hardware.MemoryMiB != 8192 || !c.CollectedAt.Equal(StartTime.Add(2*time.Hour)) || len(c.Warnings) != 0 {
			t.Errorf("newest: %+v", c)
		}
		if d := Must[api.HardwareDiff](t)(s.Hardware.DiffInventory(ctx, node, 0, 0)); d.From.Number != kept+2 || len(d.Changes) != 1 || d.Changes[0].Part != "memory" {
			t.Errorf("diff: %+v", d)
		}
		if d := Must[api.HardwareDiff](t)(s.Hardware.DiffInventory(ctx, node, kept+1, kept+3)); d.Changes[0].From != "2 GiB" || d.Changes[0].To != "8 GiB" {
			t.Errorf("diff: %+v", d)
		}
		_, err := s.Hardware.NodeInventory(ctx, node, 99)
		WantCode(t, err, api.CodeNotFound)
		_, err = s.Hardware.NodeInventory(ctx, "no-such-node", 0)
		WantCode(t, err, api.CodeNotFound)

		// Foreign workloads reflect the last complete scan.
		if f := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Foreign; len(f) != 1 || f[0].Name != "db" || !f[0].FirstSeen.Equal(StartTime) {
			t.Errorf("foreign: %+v", f)
		}
		h := HardwareWith(b, PoolDisks(b)...)
		if err := s.At(StartTime, by).LinkHardware(ctx, h); err != nil { // no scan was made
			t.Fatal(err)
		}
		if f := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Foreign; len(f) != 1 {
			t.Errorf("foreign: %+v", f)
		}
		h.ForeignScanned = true
		if err := s.At(StartTime, by).LinkHardware(ctx, h); err != nil {
			t.Fatal(err)
		}
		if f := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Foreign; len(f) != 0 {
			t.Errorf("foreign: %+v", f)
		}

		// Only the newest collections are retained.
		for i := range int64(store.MaxCollections + 2) {
			h.MemoryMiB = 100 + i
			if err := s.At(StartTime, by).LinkHardware(ctx, h); err != nil {
				t.Fatal(err)
			}
		}
		if all := Must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, node)); len(all) != store.MaxCollections {
			t.Errorf("%d collections retained", len(all))
		}
		CheckStore(t, s)
	})
}

// An unapproved machine has few collections, and none once it is deleted.
func TestCollectionsOfUnapprovedMachines(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		AnnounceAndSurvey(t, s, MachineNo(1), StartTime)
		for i := range store.MaxUnadoptedCollections + 3 {
			a := MachineNo(1).Announcement("s1")
			a.Sysinfo = []byte(strings.Replace(string(a.Sysinfo), `"2048"`, `"`+strings.Repeat("9", i+1)+`"`, 1))
			Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, a))
		}
		count := func(table string) (n int) {
			if err := RawDB(t, s).QueryRow("SELECT count(*) FROM " + table).Scan(&n); err != nil {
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
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, MachineNo(1).UUID, MachineNo(1).UUID); err != nil {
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
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := NewDiskFixture(t, s)
		if _, err := g.Adopt(0, "X1"); !api.IsCode(err, api.CodeConflict) {
			t.Fatalf("before the agent reported its disks: %v", err)
		}
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		if got := unadopted(g); !slices.Equal(got, []string{"X1"}) {
			t.Errorf("unadopted: %q", got)
		}
		if _, err := g.Adopt(0, "X9"); !api.IsCode(err, api.CodeNotFound) {
			t.Errorf("unknown disk: %v", err)
		}
		first := Must[api.AdoptedDisk](t)(g.Adopt(0, "x1"))
		if first.Policy != api.DiskPolicyInService || first.State != api.DiskInService || first.Member || first.Disk.Serial != "X1" {
			t.Errorf("adopted: %+v", first)
		}
		if again := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1")); again.ID != first.ID {
			t.Errorf("adopted twice: %+v", again)
		}
		if d := g.DiskBySerial(0, MachineNo(1).Serial+"-B"); !d.Member || d.MissingSince != nil {
			t.Errorf("pool member: %+v", d)
		}
		if got := unadopted(g); len(got) != 0 {
			t.Errorf("unadopted: %q", got)
		}

		g.ReportDisks(0) // it was pulled
		if d := g.DiskBySerial(0, "X1"); d.MissingSince == nil || !d.MissingSince.Equal(g.Now) || d.Policy != first.Policy || d.State != first.State {
			t.Errorf("pulled: %+v", d)
		}
		g.ReportDisks(0, DiskInSlot("sdq", "X1")) // put back in another slot
		if d := g.DiskBySerial(0, "X1"); d.MissingSince != nil || d.ID != first.ID || d.Policy != first.Policy || d.State != first.State {
			t.Errorf("put back: %+v", d)
		}
		if got := events(g, first.ID); !slices.Equal(got, []string{"adopt_disk", hardware.ActionDiskMissing, hardware.ActionDiskReturned}) {
			t.Errorf("events: %q", got)
		}
		g.ReportDisks(0, DiskInSlot("sdz", "X1"))
		d := Must[api.HardwareDiff](t)(s.Hardware.DiffInventory(t.Context(), g.Nodes[0], 0, 0))
		if len(d.Changes) != 1 || d.Changes[0].Change != "moved" || d.Changes[0].From != "sdq" || d.Changes[0].To != "sdz" {
			t.Errorf("the other slot: %+v", d.Changes)
		}
		CheckStore(t, s)
	})
}

func TestDiskIsListedAtItsPresentPath(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := NewDiskFixture(t, s)
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		adopted := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1"))

		g.ReportDisks(0, DiskInSlot("sdw", "X1"), DiskInSlot("sdx", "OTHER"))
		listed := Must[[]api.NodeDisk](t)(api.All(t.Context(), s.Hardware.ListDisks, api.DiskFilter{Search: adopted.ID}))
		if len(listed) != 1 {
			t.Fatalf("ListDisks returned %d disks, want 1", len(listed))
		}
		if got, want := listed[0].Disk.Path, "/dev/sdw"; got != want {
			t.Errorf("ListDisks returned the path %s, want %s", got, want)
		}
		CheckStore(t, s)
	})
}

// An operator can adopt an expunged disk again under a new ID. A disk that holds data
// is always rejected.
func TestReadoptDisk(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := NewDiskFixture(t, s)
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		first := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1"))
		Must[api.NodeDisk](t)(s.Hardware.ChangeDisk(t.Context(), g.Now, Ada, first.ID, lifecycle.ExpungeDisk, &api.ExpungeRequest{Confirm: "X1", Reason: "reads fail"}))
		if _, err := g.Adopt(0, "X1"); !api.IsCode(err, api.CodeConflict) {
			t.Errorf("before the agent released it: %v", err)
		}
		ExecSQL(t, s, "UPDATE disks SET state = 'decommissioned' WHERE disk_id = '"+first.ID+"'")
		g.ReportDisks(0)
		g.ReportDisks(0, DiskInSlot("sdx", "X1")) // reinserting it does not adopt it
		if got := unadopted(g); !slices.Equal(got, []string{"X1 again"}) {
			t.Errorf("unadopted: %q", got)
		}
		g.ReportDisks(0, DiskInSlot("sdx", "X1", api.Content{Kind: "zpool", Name: "tank"}))
		_, err := g.Adopt(0, "X1")
		WantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "zpool tank") || !strings.Contains(err.Error(), "then erase the disk") {
			t.Errorf("with an old pool: %v", err)
		}
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		second := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1"))
		if second.ID == first.ID || second.State != api.DiskInService {
			t.Errorf("adopted again: %+v", second)
		}
		if d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), g.Nodes[0])); len(d.Disks) != 4 {
			t.Errorf("the decommissioned disk must stay listed: %+v", d.Disks)
		}
		g.ReportDisks(0, DiskInSlot("sdx", "X1"), api.HardwareDisk{Disk: api.Disk{Path: "/dev/sdn", Size: 1}})
		if _, err := g.Adopt(0, "/dev/sdn"); !api.IsCode(err, api.CodeConflict) {
			t.Errorf("disk without an identity: %v", err)
		}
		CheckStore(t, s)
	})
}

// A disk that appears in another node cannot be in service on both.
func TestDiskInAnotherNode(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := NewDiskFixture(t, s)
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		first := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1"))
		g.ReportDisks(1)
		g.ReportDisks(0)
		g.ReportDisks(1, DiskInSlot("sdy", "X1"))
		_, err := g.Adopt(1, "X1")
		WantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "the missing disk "+first.Title()+" of node") {
			t.Errorf("%v", err)
		}
		if got := unadopted(g); !slices.Equal(got, []string{"X1 refused"}) {
			t.Errorf("unadopted: %q", got)
		}
		removed := Must[api.HardwareDiff](t)(s.Hardware.DiffInventory(t.Context(), g.Nodes[0], 0, 0))
		if e := removed.Changes[0].OtherLocation; removed.Changes[0].Change != "removed" || e == nil || e.NodeID != g.Nodes[1] || e.Until != nil || e.Slot != "sdy" {
			t.Errorf("destination: %+v %+v", removed.Changes, e)
		}
		added := Must[api.HardwareDiff](t)(s.Hardware.DiffInventory(t.Context(), g.Nodes[1], 0, 0))
		if e := added.Changes[0].OtherLocation; added.Changes[0].Change != "added" || e == nil || e.NodeID != g.Nodes[0] || e.Until == nil {
			t.Errorf("origin: %+v %+v", added.Changes, e)
		}
		decommission(g, first.ID)
		second := Must[api.AdoptedDisk](t)(g.Adopt(1, "X1"))
		if second.NodeID != g.Nodes[1] || second.ID == first.ID {
			t.Errorf("%+v", second)
		}
		CheckStore(t, s)
	})
}

// Automatic adoption takes new, empty disks. It skips disks that were adopted before,
// hold data, belong to another node or are removable.
func TestAdoptByPolicy(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := NewDiskFixture(t, s)
		p := Must[api.BootPolicy](t)(s.Netboot.BootPolicy(t.Context()))
		if p.AdoptDisks = "always"; ErrorOf(s.At(StartTime, Ada).SetBootPolicy(t.Context(), p)) == nil {
			t.Error("an invalid policy was accepted")
		}
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		if d := g.DiskBySerial(0, "X1"); d.ID != "" {
			t.Errorf("adopted without a request: %+v", d)
		}
		p.AdoptDisks = api.AdoptAuto
		Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(t.Context(), p))
		stick := DiskInSlot("sdu", "U1")
		stick.Removable = true
		g.ReportDisks(0, DiskInSlot("sdx", "X1"), DiskInSlot("sdy", "Y1", api.Content{Kind: "ext4"}), stick)
		x := g.DiskBySerial(0, "X1")
		if x.State != api.DiskInService || x.Member {
			t.Errorf("by policy: %+v", x)
		}
		if got := unadopted(g); !slices.Equal(got, []string{"U1", "Y1 refused"}) {
			t.Errorf("unadopted: %q", got)
		}
		g.ReportDisks(1, DiskInSlot("sdq", "X1"))
		if d := g.DiskBySerial(1, "X1"); d.ID != "" {
			t.Errorf("a disk of another node: %+v", d)
		}
		// The data on an in-service disk is muster's own, so it does not block a
		// repeated adoption.
		g.ReportDisks(0, DiskInSlot("sdx", "X1", api.Content{Kind: "ext4"}))
		if again := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1")); again.ID != x.ID {
			t.Errorf("adopted again: %+v", again)
		}
		decommission(g, x.ID)
		g.ReportDisks(0)
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		if d := g.DiskBySerial(0, "X1"); d.ID != x.ID || d.State != api.DiskDecommissioned {
			t.Errorf("previously adopted disk: %+v", d)
		}
		Must[api.AdoptedDisk](t)(g.Adopt(0, "X1"))
		CheckStore(t, s)
	})
}

func TestFirmwareMinimums(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := NewDiskFixture(t, s)
		ctx := t.Context()
		for range 2 {
			m := Must[api.FirmwareMinimum](t)(s.At(StartTime, Ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Vendor: "ATA", Part: " Disk  9 ", Version: "1.1"}))
			if m.Part != "Disk 9" || m.SetBy != "operator:ada" {
				t.Errorf("%+v", m)
			}
		}
		if es := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "firmware"})); len(es) != 1 {
			t.Errorf("%+v", es)
		}
		old := DiskInSlot("sdx", "X1")
		old.Vendor, old.Model = "ATA", "disk 9"
		g.ReportDisks(0, old)
		if c := Must[api.Collection](t)(s.Hardware.NodeInventory(ctx, g.Nodes[0], 0)); len(c.Warnings) != 1 || !strings.Contains(c.Warnings[0], "1.1 is the minimum") {
			t.Errorf("%q", c.Warnings)
		}
		if d := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1")); len(d.Warnings) != 1 {
			t.Errorf("%+v", d)
		}
		if err := s.At(StartTime, Ada).RemoveFirmwareMinimum(ctx, "ATA", "Disk 9"); err != nil {
			t.Fatal(err)
		}
		WantCode(t, s.At(StartTime, Ada).RemoveFirmwareMinimum(ctx, "ATA", "Disk 9"), api.CodeNotFound)
		if all := Must[[]api.FirmwareMinimum](t)(s.Hardware.FirmwareMinimums(ctx)); len(all) != 0 {
			t.Errorf("%+v", all)
		}
		_, err := s.At(StartTime, Ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Vendor: "ATA", Version: "1"})
		WantCode(t, err, api.CodeInvalid)
		CheckStore(t, s)
	})
}
