package storage

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/hosttest"
)

const bootDiskSize = 1 << 30

func openForWriting(t *testing.T, name string) *os.File {
	t.Helper()
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

// util-linux and dosfstools accept the partition table and the file system.
func TestBootLayoutIsValid(t *testing.T) {
	hosttest.RequirePrograms(t, "fdisk", "fsck.fat")
	for _, sector := range []int64{512, 4096} {
		disk := openForWriting(t, hosttest.SparseFile(t, filepath.Join(t.TempDir(), "disk"), bootDiskSize))
		if err := writeBootLayout(disk, bootDiskSize, sector, me); err != nil {
			t.Fatal(err)
		}
		if l, ok := readBootLayout(disk, bootDiskSize); !ok || l.owner != me || l.sector != sector {
			t.Errorf("sectors of %d bytes: read back %+v", sector, l)
		}
		out, err := exec.Command("fdisk", "-b", fmt.Sprint(sector), "-l", "-o", "Size,Type,Name", disk.Name()).CombinedOutput()
		got := strings.Join(strings.Fields(string(out)), " ")
		if err != nil || !strings.HasSuffix(got, "512M EFI System muster-boot 510M Linux filesystem "+me) || strings.Contains(got, "GPT") { // as in "the backup GPT table is corrupt"
			t.Errorf("fdisk: %v: %s", err, out)
		}
		efi := openForWriting(t, hosttest.SparseFile(t, filepath.Join(t.TempDir(), "efi"), api.EFIPartitionSize))
		if err := formatEFI(efi, sector); err != nil {
			t.Fatal(err)
		}
		if out, err := exec.Command("fsck.fat", "-n", efi.Name()).CombinedOutput(); err != nil {
			t.Errorf("fsck.fat: %v: %s", err, out)
		}
	}
}

// A pool with EFI partitions is recognized, has a disk replaced and is destroyed. No disk stays
// bootable after it has left, and another machine's disk is never written to.
func TestBootDisksOfBtrfs(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	hosttest.RequirePrograms(t, "mkfs.btrfs", "btrfs", "losetup")
	dir := t.TempDir()
	var names []string
	for i := range 4 {
		out, err := exec.Command("losetup", "-f", "-P", "--show", hosttest.SparseFile(t, filepath.Join(dir, fmt.Sprint(i)), bootDiskSize)).CombinedOutput()
		if err != nil {
			t.Skipf("no loop device available: %v %s", err, out)
		}
		dev := strings.TrimSpace(string(out))
		t.Cleanup(func() { exec.Command("losetup", "-d", dev).Run() })
		names = append(names, filepath.Base(dev))
	}
	l, _ := newTestMachine(dir, "/dev", names...)
	sys := l.Sys.(fstest.MapFS)
	for _, n := range names {
		sys["block/"+n+"/size"].Data = fmt.Append(nil, bootDiskSize/512)
		sys["block/"+n+"/"+n+"p1/uevent"] = &fstest.MapFile{Data: []byte("PARTNAME=" + efiPartitionName + "\n")}
	}
	l.Sys = overSys{sys}
	t.Cleanup(func() { (&btrfs{l.PoolManager}).close("") })
	y := l.newPlannedFixture(t, api.SetupPlan{ServerUUID: me, Pool: api.Btrfs, Compression: "on", LocalBoot: true, VDevs: []api.VDev{{Type: "mirror"}}}, names[:2]...)
	y.reopen()
	y.expectHealth("healthy")

	disk := func(i int) api.Disk {
		all, err := y.Disks()
		if err != nil {
			t.Fatal(err)
		}
		return all[slices.IndexFunc(all, func(d api.Disk) bool { return d.Path == "/dev/"+names[i] })]
	}
	format := func(i int) {
		f := openForWriting(t, partitionPath(disk(i).Path, efiPartition))
		defer f.Close()
		if err := formatEFI(f, 512); err != nil {
			t.Fatal(err)
		}
	}
	expectFormatted := func(when string, want ...int) {
		t.Helper()
		var got []int
		for i := range names {
			f := openForWriting(t, "/dev/"+names[i])
			unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED) // a disk and its partitions have separate caches
			f.Close()
			if slices.ContainsFunc(disk(i).Contents, func(c api.Content) bool { return c.Kind == "fat" && c.Name == efiLabel }) {
				got = append(got, i)
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s, disks %v have an EFI file system; want %v", when, got, want)
		}
	}
	// Disk 2 is as an interrupted replacement leaves it.
	for i, owner := range map[int]string{2: me, 3: "99999999-4455-6677-8899-aabbccddeeff"} {
		if _, err := y.partitionForBoot(disk(i), owner); err != nil {
			t.Fatal(err)
		}
	}
	format(0)
	format(1)
	format(3)
	expectFormatted("at first", 0, 1, 3)
	y.replace(3, 0, "wipe it first")
	y.replace(2, 0, "")
	y.expectHealth("healthy")
	if p, _ := y.Pool(); !slices.ContainsFunc(p.Groups[0].Members, func(m inventory.PoolMember) bool { return m.Name == partitionPath(disk(2).Path, poolPartition) }) {
		t.Errorf("the new disk is not partitioned: %+v", p)
	}
	format(2)
	if status, _ := NewLocalBoot(y.PoolManager).SyncBootDisks(true); status != (api.LocalBoot{Disks: 2}) { // it has no image to write
		t.Errorf("status: %+v", status)
	}
	expectFormatted("after the replacement", 1, 2, 3)

	// A failure that is no damage, such as a kernel without vfat, leaves the file system alone.
	bootSector := func() []byte {
		f := openForWriting(t, partitionPath(disk(1).Path, efiPartition))
		defer f.Close()
		b := make([]byte, 512) // it has a random serial number
		if _, err := f.ReadAt(b, 0); err != nil {
			t.Fatal(err)
		}
		return b
	}
	before := bootSector()
	layout, _ := bootLayoutOf(disk(1))
	err := NewLocalBoot(y.PoolManager).fillEFI(bootDisk{disk(1), layout}, []efiFile{{name: "kernel", from: filepath.Join(dir, "missing")}}, true)
	if err == nil || !slices.Equal(bootSector(), before) {
		t.Errorf("the update must fail without formatting the partition; got %v", err)
	}
	y.reopen()
	pools, _ := y.Pools()
	if err := y.Destroy(pools[0]); err != nil {
		t.Fatal(err)
	}
	expectFormatted("after destroying the pool", 3)
}
