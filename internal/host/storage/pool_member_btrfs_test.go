package storage

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/proto/setup"
)

func TestBtrfsGroup(t *testing.T) {
	const data, system, metadata, raid1, dup = 1, 2, 4, 1 << 4, 1 << 5
	for want, flags := range map[string][]uint64{
		"raid1 1 2":         {data | raid1, system | raid1, metadata | raid1},
		"single 0 1":        {data, system | dup, metadata | dup},
		"single 0 2":        {data | raid1, data, metadata | raid1}, // written while a disk was missing
		"raid1c3 2 3":       {data | 1<<9},
		"unknown 0 1048576": {data | 3<<5},
		"disk 0 1":          nil,
	} {
		if g := btrfsGroup(flags); fmt.Sprint(g.Type, " ", g.FaultTolerance, " ", g.MinDisks) != want {
			t.Errorf("%+v, want %s", g, want)
		}
	}
}

// Disks of a real btrfs pool are removed and replaced, and all data stays readable.
func TestMembersOfBtrfs(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	hosttest.RequirePrograms(t, "mkfs.btrfs", "btrfs", "losetup", "fallocate")
	if known, _ := os.ReadFile("/proc/filesystems"); !strings.Contains(string(known), "\tbtrfs\n") {
		t.Skip("this kernel does not support btrfs")
	}
	newPool := func(t *testing.T, vdev string, n int, spare ...string) (*poolFixture, []string) {
		dir := t.TempDir()
		var names []string
		for i := range n + len(spare) {
			out, err := exec.Command("losetup", "-f", "--show", hosttest.SparseFile(t, filepath.Join(dir, fmt.Sprint(i)), poolDisk)).CombinedOutput()
			if err != nil {
				t.Skipf("no loop device available: %v %s", err, out)
			}
			dev := strings.TrimSpace(string(out))
			t.Cleanup(func() { exec.Command("losetup", "-d", dev).Run() })
			names = append(names, filepath.Base(dev))
		}
		l, _ := newTestMachine(dir, "/dev", names...)
		l.Sys = overSys{l.Sys.(fstest.MapFS)}
		t.Cleanup(func() { (&btrfs{l.PoolManager}).close("") })
		return l.newPoolFixture(t, api.Btrfs, vdev, names[:n]...), names
	}
	t.Run("mirror of three", func(t *testing.T) {
		y, _ := newPool(t, "mirror", 3)
		y.expectHealth("healthy")
		y.expectDetached(0, false)
		y.detach(0, "")
		y.expectDetached(0, true)
		y.expectHealth("healthy")
		y.detach(1, "cannot shrink below 2")
		y.reopen()
		y.expectDetached(0, true)
		if err := y.members.ReattachDisk(diskIdentity(0)); err != nil {
			t.Error(err)
		}
	})
	t.Run("killed in the middle", func(t *testing.T) {
		y, names := newPool(t, "mirror", 3)
		cmd := exec.Command("btrfs", "device", "remove", "/dev/"+names[0], (&btrfs{y.PoolManager}).mountPoint())
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		time.Sleep(30 * time.Millisecond)
		cmd.Process.Kill()
		cmd.Wait()
		y.detach(0, "")
		y.expectDetached(0, true)
		y.reopen()
	})
	t.Run("corrupted and replaced", func(t *testing.T) {
		y, names := newPool(t, "mirror", 2, "")
		testCorruptedMirror(y, names)
	})
	t.Run("corrupted once", func(t *testing.T) {
		y, names := newPool(t, "mirror", 2)
		testErrorsClear(y, names)
	})
	t.Run("scrub interrupted", func(t *testing.T) {
		y, _ := newPool(t, "mirror", 2, "")
		testInterruptedScrub(y)
	})
	t.Run("corrupted data disk", func(t *testing.T) {
		y, names := newPool(t, "", 1, "")
		testCorruptedDataDisk(y, "/dev/"+names[1])
	})
	t.Run("single", func(t *testing.T) {
		y, _ := newPool(t, "", 1)
		y.detach(0, "has no redundancy")
		y.reopen()
	})
	t.Run("replaced", func(t *testing.T) {
		y, names := newPool(t, "mirror", 2, "", "")
		y.replace(2, 7, "is not missing a disk")
		hosttest.MustRun(t, "mkfs.ext4", "-q", "/dev/"+names[3])
		y.replace(3, 0, "it contains ext4")
		y.replace(4, 0, "the disk is not plugged in")
		y.replace(2, 0, "")
		y.replace(2, 0, "") // already a member
		y.expectDetached(0, true)
		y.expectHealth("healthy")
		y.reopen()
		y.expectDetached(1, false)
	})
	t.Run("replaced, killed in the middle", func(t *testing.T) {
		y, names := newPool(t, "mirror", 2, "")
		cmd := exec.Command("btrfs", "replace", "start", "-B", "/dev/"+names[0], "/dev/"+names[2], (&btrfs{y.PoolManager}).mountPoint())
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Millisecond)
		cmd.Process.Kill()
		cmd.Wait()
		y.replace(2, 0, "")
		y.expectHealth("healthy")
		y.reopen()
	})
	t.Run("replaced, pulled before", func(t *testing.T) {
		y, names := newPool(t, "mirror", 2, "")
		pools, _ := y.Pools()
		if err := y.Release(pools[0]); err != nil {
			t.Fatal(err)
		}
		back := y.unplug(names[0])
		hosttest.MustRun(t, "btrfs", "device", "scan", "--forget", "/dev/"+names[0]) // as a reboot would
		y.start()
		after := y.write("after")
		// More than the mirrored block groups hold, so that btrfs creates some with a single copy.
		hosttest.MustRun(t, "fallocate", "-l", "100M", filepath.Join(y.VarDir(), "large"))
		_, degraded, _ := y.openPool()
		if !degraded.Groups[0].Uneven || !strings.HasPrefix(degraded.Health(), "degraded") {
			t.Fatalf("the pool is %s, want degraded with reduced redundancy", degraded.Health())
		}
		y.replace(2, 0, "")
		y.expectHealth("healthy")
		back()
		y.replace(0, 2, "") // it holds an older part of the pool, as after an interrupted attempt
		y.reopen()
		if y.read("after") != after {
			t.Error("data written while a disk was missing has changed")
		}
		if _, p, _ := y.openPool(); p == nil || len(p.Groups) != 1 || p.Groups[0].FaultTolerance != 1 || p.Groups[0].Uneven {
			t.Errorf("the pool is not a mirror again: %+v", p)
		}
	})
	t.Run("disks appear late", func(t *testing.T) {
		y, names := newPool(t, "mirror", 2)
		if err := y.WriteCredential(setup.Credential{ServerUUID: me, Attempt: 1, URL: "https://m", APIKey: "mus_planted"}); err != nil {
			t.Fatal(err)
		}
		// boot starts without the disks, and attaches the first few of them, one in each pause.
		boot := func(appearing int) {
			t.Helper()
			if err := (&btrfs{y.PoolManager}).close(""); err != nil {
				t.Fatal(err)
			}
			var late []func()
			for _, name := range names {
				late = append(late, y.unplug(name))
				hosttest.MustRun(t, "btrfs", "device", "scan", "--forget", "/dev/"+name) // as a reboot would
			}
			late = late[:appearing]
			y.ChooseRole("node", me, func(string) bool {
				if len(late) == 0 {
					return false
				}
				late[0]()
				late = late[1:]
				return true
			})
		}
		boot(2)
		y.expectHealth("healthy")

		// The disks appear only after the wait has ended.
		if err := (&btrfs{y.PoolManager}).close(""); err != nil {
			t.Fatal(err)
		}
		y.Sys.(overSys).MapFS["block"] = &fstest.MapFile{Mode: os.ModeDir} // it exists without disks too
		first, second := y.unplug(names[0]), y.unplug(names[1])
		y.ChooseRole("node", me, func(string) bool { return false })
		hasAppeared := y.WatchForPoolDisks()
		if hasAppeared() {
			t.Error("a disk of the pool is reported before it has appeared")
		}
		first()
		second()
		if !hasAppeared() {
			t.Error("the disks of the pool are not noticed")
		}
		y.ChooseRole("node", me, func(string) bool { return false })
		y.expectHealth("healthy")

		boot(1)
		if _, p, err := y.openPool(); p == nil || !strings.HasPrefix(p.Health(), "degraded") {
			t.Errorf("after the wait the pool is %+v, %v; want it open and degraded", p, err)
		}
	})
	t.Run("replaced, pulled while in use", func(t *testing.T) {
		y, names := newPool(t, "mirror", 2, "")
		y.unplug(names[0])
		if err := unix.Mount("/dev/null", "/dev/"+names[0], "", unix.MS_BIND, ""); err != nil { // its path no longer leads to it
			t.Fatal(err)
		}
		defer unix.Unmount("/dev/"+names[0], unix.MNT_DETACH)
		y.replace(2, 0, "")
		y.expectHealth("healthy")
	})
	t.Run("mirror of two, one pulled", func(t *testing.T) {
		y, names := newPool(t, "mirror", 2)
		y.detach(0, "cannot shrink below 2")
		pools, _ := y.Pools()
		if err := y.Release(pools[0]); err != nil {
			t.Fatal(err)
		}
		back := y.unplug(names[0])
		hosttest.MustRun(t, "btrfs", "device", "scan", "--forget", "/dev/"+names[0]) // as a reboot would
		y.start()
		y.expectHealth("degraded")
		y.expectDetached(0, true)
		y.expectDetached(1, false)
		back()
	})
}
