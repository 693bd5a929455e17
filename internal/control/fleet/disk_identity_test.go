package fleet

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
)

const sharedWWN = "naa.5000c500a1b2c3d4"

func diskWithWWN(slot, wwn, serial string, contents ...api.Content) api.HardwareDisk {
	d := diskInSlot(slot, serial, contents...)
	d.WWN = wwn
	return d
}

func (g *diskFixture) listUnadopted() []api.UnadoptedDisk {
	g.t.Helper()
	return must[[]api.UnadoptedDisk](g.t)(api.All(g.t.Context(), g.s.Hardware.UnadoptedDisks, api.UnadoptedDiskFilter{}))
}

func wantErrorText(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want %q", err, text)
	}
}

func TestDiskInWrongNode(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newDiskFixture(t, s)
		g.reportDisks(0, diskInSlot("sdx", "X1"))
		id := must[api.AdoptedDisk](t)(g.adopt(0, "X1")).ID
		moved := diskInSlot("sdy", "X1", api.Content{Kind: "ext4"})
		moved.Size = g.diskBySerial(1, poolDisks(machineNo(2))[0].Serial).Disk.Size
		wantAdvice := func(text string) {
			t.Helper()
			_, err := g.adopt(1, "X1")
			for _, got := range []string{g.listUnadopted()[0].Refused, fmt.Sprint(err)} {
				if !strings.Contains(got, text) || !strings.Contains(got, api.ShortID(g.nodes[0])) || !strings.Contains(got, "put it back") || strings.Contains(got, "erase") {
					t.Errorf("got %q, want %q", got, text)
				}
			}
		}
		g.reportDisks(1, moved)
		wantAdvice("still in service on node")
		g.reportDisks(0)
		wantAdvice("it is the missing disk X1")
		if at := must[api.NodeDisk](t)(findDisk(ctx, s, id)).FoundIn; at == nil || at.NodeID != g.nodes[1] || at.Slot != "sdy" {
			t.Errorf("found in %+v", at)
		}

		members := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, g.nodes[1])).Disks
		reportPool(t, s, g.nodes[1], 1, members...)
		_, err := s.At(g.now, ada).ReplaceDisk(ctx, members[0].ID, api.ReplaceDiskRequest{By: "X1"})
		wantErrorText(t, err, "it is the missing disk X1")

		g.reportDisks(1)
		if at := must[api.NodeDisk](t)(findDisk(ctx, s, id)).FoundIn; at != nil {
			t.Errorf("pulled again, but found in %+v", at)
		}

		fresh := machineNo(3)
		announceAndSurvey(t, s, fresh, g.now)
		if err := s.Registration.RecordSurvey(ctx, g.now, booterCaller, fresh.uuid, api.Survey{Session: "s1", Disks: append(fresh.disks(), moved.Disk)}); err != nil {
			t.Fatal(err)
		}
		inputs, err := s.Registration.SetupInputs(ctx, fresh.uuid)
		if r := inputs.Reserved; err != nil || len(r) != 1 || r[0].Path != moved.Path || !strings.Contains(r[0].Reason, "it is the missing disk X1") {
			t.Errorf("reserved in a setup: %+v, %v", r, err)
		}
		k := must[api.NodeDisk](t)(findDisk(ctx, s, id))
		if got := explain.Fleet(explain.FleetInput{Disk: &k}).Status; !strings.Contains(fmt.Sprint(got), "is now in machine "+fresh.uuid+"; put it back") {
			t.Errorf("explained as %q", got)
		}
	})
}

func TestDisksThatShareIdentifiers(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		g := newDiskFixture(t, s)
		adopt := func(node int, name, identity string) {
			t.Helper()
			if d := must[api.AdoptedDisk](t)(g.adopt(node, name)); d.Disk.Identity() != identity {
				t.Errorf("%s is adopted as %q, want %q", name, d.Disk.Identity(), identity)
			}
		}
		a, b := diskWithWWN("sda", sharedWWN, "A"), diskWithWWN("sdb", sharedWWN, "B")
		g.reportDisks(0, a, diskWithWWN("sdp", sharedWWN, "A"))
		if u := g.listUnadopted(); len(u) != 1 || len(u[0].Disk.Paths) != 2 || u[0].Name != "A" {
			t.Errorf("two paths are listed as %+v", u)
		}
		adopt(0, "A", "wwn "+sharedWWN)

		g.reportDisks(0, b)
		if k := g.diskBySerial(0, "A"); k.MissingSince == nil {
			t.Error("another disk with its WWN counts as disk A")
		}
		adopt(0, "B", "wwn "+sharedWWN+" serial b")
		g.reportDisks(1, diskWithWWN("sdc", sharedWWN, "C"))
		if at := must[api.NodeDisk](t)(findDisk(t.Context(), s, g.diskBySerial(0, "A").ID)).FoundIn; at != nil {
			t.Errorf("disk C counts as disk A: %+v", at)
		}
		adopt(1, "C", "wwn "+sharedWWN+" serial c")

		g.reportDisks(0, a, b, diskInSlot("sdd", "D"), diskInSlot("sde", "D"))
		if got := fmt.Sprint(g.unadopted()); got != "[D refused D refused]" || g.diskBySerial(0, "A").MissingSince != nil {
			t.Errorf("unadopted: %s", got)
		}
		_, err := g.adopt(0, "/dev/sdd")
		wantErrorText(t, err, "cannot be told apart from /dev/sde")
		_, err = g.adopt(0, sharedWWN)
		wantErrorText(t, err, "name one of them as A or B")
	})
}

func TestDiskKeepsIdentityWhenAnotherSharesItsWWN(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		const wwn = "naa.5000c500a1b2c3d4"
		g := newDiskFixture(t, s)
		old := diskWithWWN("sda", wwn, "A")
		g.reportDisks(0, old)
		id := must[api.AdoptedDisk](t)(g.adopt(0, "A")).ID

		g.reportDisks(0, old, diskWithWWN("sdb", wwn, "B"))
		if k := g.diskBySerial(0, "A"); k.Disk.Identity() != "wwn "+wwn || k.MissingSince != nil {
			t.Errorf("%+v", k)
		}
		if got := fmt.Sprint(g.unadopted()); got != "[B]" {
			t.Errorf("unadopted: %s", got)
		}
		if again := must[api.AdoptedDisk](t)(g.adopt(0, "A")); again.ID != id {
			t.Errorf("adopted twice: %+v", again)
		}

		// The agent would take the new disk for the old one, and remove it from the pool.
		execSQL(t, s, `UPDATE disks SET member = true WHERE disk_id = '`+id+`'`)
		reportPool(t, s, g.nodes[0], 1, must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), g.nodes[0])).Disks...)
		_, err := s.At(g.now, ada).ReplaceDisk(t.Context(), id, api.ReplaceDiskRequest{By: "B"})
		wantErrorText(t, err, "which this disk reports too")
	})
}

func TestReplacementOnAnotherMembersDevice(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, g := t.Context(), newDiskFixture(t, s)
		members := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, g.nodes[0])).Disks
		first, second := diskWithWWN("nvme0n1", "eui.00253800000000a1", "N"), diskWithWWN("nvme0n2", "eui.00253800000000a2", "N")
		second.Size = members[0].Disk.Size
		g.reportDisks(0, first, second)
		group := inventory.PoolGroup{Type: "mirror", FaultTolerance: 1}
		for _, d := range []api.Disk{members[0].Disk, first.Disk} {
			m := inventory.PoolMember{Name: d.Path, State: inventory.MemberOnline}
			m.Identify(d)
			group.Members = append(group.Members, m)
		}
		reportProfile(t, s, g.nodes[0], inventory.Profile{Pool: &inventory.Pool{Kind: api.Btrfs, Groups: []inventory.PoolGroup{group}}})
		_, err := s.At(g.now, ada).ReplaceDisk(ctx, members[0].ID, api.ReplaceDiskRequest{By: second.WWN})
		wantErrorText(t, err, "on the same physical device as /dev/nvme0n1")
	})
}
