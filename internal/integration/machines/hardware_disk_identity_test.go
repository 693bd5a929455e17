package machines_test

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
)

const sharedWWN = "naa.5000c500a1b2c3d4"

func diskWithWWN(slot, wwn, serial string, contents ...api.Content) api.HardwareDisk {
	d := DiskInSlot(slot, serial, contents...)
	d.WWN = wwn
	return d
}

func listUnadopted(g *DiskFixture) []api.UnadoptedDisk {
	g.T.Helper()
	return Must[[]api.UnadoptedDisk](g.T)(api.All(g.T.Context(), g.Fixture.Hardware.UnadoptedDisks, api.UnadoptedDiskFilter{}))
}

func TestDiskInWrongNode(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), NewDiskFixture(t, s)
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		id := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1")).ID
		moved := DiskInSlot("sdy", "X1", api.Content{Kind: "ext4"})
		moved.Size = g.DiskBySerial(1, PoolDisks(MachineNo(2))[0].Serial).Disk.Size
		wantAdvice := func(text string) {
			t.Helper()
			_, err := g.Adopt(1, "X1")
			for _, got := range []string{listUnadopted(g)[0].Refused, fmt.Sprint(err)} {
				if !strings.Contains(got, text) || !strings.Contains(got, api.ShortID(g.Nodes[0])) || !strings.Contains(got, "put it back") || strings.Contains(got, "erase") {
					t.Errorf("got %q, want %q", got, text)
				}
			}
		}
		g.ReportDisks(1, moved)
		wantAdvice("still in service on node")
		g.ReportDisks(0)
		wantAdvice("it is the missing disk X1")
		if at := Must[api.NodeDisk](t)(findDisk(ctx, s, id)).FoundIn; at == nil || at.NodeID != g.Nodes[1] || at.Slot != "sdy" {
			t.Errorf("found in %+v", at)
		}

		members := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, g.Nodes[1])).Disks
		ReportPool(t, s, g.Nodes[1], 1, members...)
		_, err := s.At(g.Now, Ada).ReplaceDisk(ctx, members[0].ID, api.ReplaceDiskRequest{By: "X1"})
		WantErrorText(t, err, "it is the missing disk X1")

		g.ReportDisks(1)
		if at := Must[api.NodeDisk](t)(findDisk(ctx, s, id)).FoundIn; at != nil {
			t.Errorf("pulled again, but found in %+v", at)
		}

		fresh := MachineNo(3)
		AnnounceAndSurvey(t, s, fresh, g.Now)
		if err := s.Registration.RecordSurvey(ctx, g.Now, BooterCaller, fresh.UUID, api.Survey{Session: "s1", Disks: append(fresh.Disks(), moved.Disk)}); err != nil {
			t.Fatal(err)
		}
		inputs, err := s.Registration.SetupInputs(ctx, fresh.UUID)
		if r := inputs.Reserved; err != nil || len(r) != 1 || r[0].Path != moved.Path || !strings.Contains(r[0].Reason, "it is the missing disk X1") {
			t.Errorf("reserved in a setup: %+v, %v", r, err)
		}
		k := Must[api.NodeDisk](t)(findDisk(ctx, s, id))
		if got := explain.Fleet(explain.FleetInput{Disk: &k}).Status; !strings.Contains(fmt.Sprint(got), "is now in machine "+fresh.UUID+"; put it back") {
			t.Errorf("explained as %q", got)
		}
	})
}

func TestDisksThatShareIdentifiers(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		g := NewDiskFixture(t, s)
		adopt := func(node int, name, identity string) {
			t.Helper()
			if d := Must[api.AdoptedDisk](t)(g.Adopt(node, name)); d.Disk.Identity() != identity {
				t.Errorf("%s is adopted as %q, want %q", name, d.Disk.Identity(), identity)
			}
		}
		a, b := diskWithWWN("sda", sharedWWN, "A"), diskWithWWN("sdb", sharedWWN, "B")
		g.ReportDisks(0, a, diskWithWWN("sdp", sharedWWN, "A"))
		if u := listUnadopted(g); len(u) != 1 || len(u[0].Disk.Paths) != 2 || u[0].Name != "A" {
			t.Errorf("two paths are listed as %+v", u)
		}
		adopt(0, "A", "wwn "+sharedWWN)

		g.ReportDisks(0, b)
		if k := g.DiskBySerial(0, "A"); k.MissingSince == nil {
			t.Error("another disk with its WWN counts as disk A")
		}
		adopt(0, "B", "wwn "+sharedWWN+" serial b")
		g.ReportDisks(1, diskWithWWN("sdc", sharedWWN, "C"))
		if at := Must[api.NodeDisk](t)(findDisk(t.Context(), s, g.DiskBySerial(0, "A").ID)).FoundIn; at != nil {
			t.Errorf("disk C counts as disk A: %+v", at)
		}
		adopt(1, "C", "wwn "+sharedWWN+" serial c")

		g.ReportDisks(0, a, b, DiskInSlot("sdd", "D"), DiskInSlot("sde", "D"))
		if got := fmt.Sprint(unadopted(g)); got != "[D refused D refused]" || g.DiskBySerial(0, "A").MissingSince != nil {
			t.Errorf("unadopted: %s", got)
		}
		_, err := g.Adopt(0, "/dev/sdd")
		WantErrorText(t, err, "cannot be told apart from /dev/sde")
		_, err = g.Adopt(0, sharedWWN)
		WantErrorText(t, err, "name one of them as A or B")
	})
}

func TestDiskKeepsIdentityWhenAnotherSharesItsWWN(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		const wwn = "naa.5000c500a1b2c3d4"
		g := NewDiskFixture(t, s)
		old := diskWithWWN("sda", wwn, "A")
		g.ReportDisks(0, old)
		id := Must[api.AdoptedDisk](t)(g.Adopt(0, "A")).ID

		g.ReportDisks(0, old, diskWithWWN("sdb", wwn, "B"))
		if k := g.DiskBySerial(0, "A"); k.Disk.Identity() != "wwn "+wwn || k.MissingSince != nil {
			t.Errorf("%+v", k)
		}
		if got := fmt.Sprint(unadopted(g)); got != "[B]" {
			t.Errorf("unadopted: %s", got)
		}
		if again := Must[api.AdoptedDisk](t)(g.Adopt(0, "A")); again.ID != id {
			t.Errorf("adopted twice: %+v", again)
		}

		// The agent would take the new disk for the old one, and remove it from the pool.
		ExecSQL(t, s, `UPDATE disks SET member = true WHERE disk_id = '`+id+`'`)
		ReportPool(t, s, g.Nodes[0], 1, Must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), g.Nodes[0])).Disks...)
		_, err := s.At(g.Now, Ada).ReplaceDisk(t.Context(), id, api.ReplaceDiskRequest{By: "B"})
		WantErrorText(t, err, "which this disk reports too")
	})
}

func TestReplacementOnAnotherMembersDevice(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g := t.Context(), NewDiskFixture(t, s)
		members := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, g.Nodes[0])).Disks
		first, second := diskWithWWN("nvme0n1", "eui.00253800000000a1", "N"), diskWithWWN("nvme0n2", "eui.00253800000000a2", "N")
		second.Size = members[0].Disk.Size
		g.ReportDisks(0, first, second)
		group := inventory.PoolGroup{Type: "mirror", FaultTolerance: 1}
		for _, d := range []api.Disk{members[0].Disk, first.Disk} {
			m := inventory.PoolMember{Name: d.Path, State: inventory.MemberOnline}
			m.Identify(d)
			group.Members = append(group.Members, m)
		}
		ReportProfile(t, s, g.Nodes[0], inventory.Profile{Pool: &inventory.Pool{Kind: api.Btrfs, Groups: []inventory.PoolGroup{group}}})
		_, err := s.At(g.Now, Ada).ReplaceDisk(ctx, members[0].ID, api.ReplaceDiskRequest{By: second.WWN})
		WantErrorText(t, err, "on the same physical device as /dev/nvme0n1")
	})
}

func TestDiskWithTheDataOfAMissingDisk(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		const reason = "may be the missing disk X1"
		g := newErasureFixture(t, s)
		g.ReportDisks(0, DiskInSlot("sdx", "X1"))
		id := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1")).ID
		g.ReportDisks(0, diskWithWWN("sdx", sharedWWN, "VOLUME1", api.Content{Kind: "ext4", GUID: id}))
		if got := listUnadopted(g.DiskFixture)[0].Refused; !strings.Contains(got, reason) || strings.Contains(got, "erase") {
			t.Errorf("the disk is listed with %q, want %q and no advice to erase it", got, reason)
		}
		WantErrorText(t, ErrorOf(g.Adopt(0, "VOLUME1")), reason)
		plan := Must[api.ErasurePlan](t)(s.Erasure.PlanErasure(t.Context(), g.Nodes[0], "VOLUME1"))
		request := api.EraseDiskRequest{Disk: "VOLUME1", Plan: plan.Digest, Confirm: "VOLUME1"}
		WantErrorText(t, ErrorOf(s.Erasure.ApproveDiskErasure(t.Context(), g.Now, Ada, g.Nodes[0], request)), reason)
	})
}
