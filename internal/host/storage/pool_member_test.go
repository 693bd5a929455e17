package storage

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

func TestPartitionOf(t *testing.T) {
	for c, want := range map[[2]string]bool{{"/dev/sda1", "/dev/sda"}: true, {"/dev/sda", "/dev/sda"}: false, {"/dev/sdab", "/dev/sda"}: false, {"/dev/sda0", "/dev/sda"}: false,
		{"/dev/nvme0n1p2", "/dev/nvme0n1"}: true, {"/dev/nvme0n12", "/dev/nvme0n1"}: false, {"/dev/nvme0n1", "/dev/nvme0"}: false} {
		if got := partitionOf(c[0], c[1]); got != want {
			t.Errorf("%q: %v", c, got)
		}
	}
}

// A disk may join the pool only if it is blank, or holds an older part of this same
// pool that the pool does not need.
func TestFreeForPool(t *testing.T) {
	const ours, others = "01010101-0101-0101-0101-010101010101", "02020202-0202-0202-0202-020202020202"
	for _, c := range []struct {
		what          string
		super         byte // repeated byte of the btrfs ID on the disk; 0 for no btrfs
		at            int64
		damaged, want string
		stale         bool
	}{
		{what: "blank"},
		{what: "an older part of the pool", super: 1, stale: true},
		{what: "an older part of a pool that has lost data", super: 1, damaged: "2 data errors", want: "the lost data may be on this disk"},
		{what: "a blank disk for a pool that has lost data", damaged: "2 data errors"},
		{what: "another's pool", super: 2, want: others},
		{what: "unknown data", at: poolDisk / 2, want: "it is not blank"},
	} {
		f, err := os.OpenFile(hosttest.SparseFile(t, filepath.Join(t.TempDir(), "sda"), poolDisk), os.O_RDWR, 0)
		if err != nil {
			t.Fatal(err)
		}
		if c.super != 0 {
			f.WriteAt(bytes.Repeat([]byte{c.super}, 16), (64<<10)+0x20)
			f.WriteAt([]byte("_BHRfS_M"), (64<<10)+0x40)
		}
		if c.at != 0 {
			f.WriteAt([]byte("x"), c.at)
		}
		stale, err := freeForPool(&inventory.Pool{GUID: ours, Damaged: c.damaged}, "", f, poolDisk)
		f.Close()
		if stale != c.stale || (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, %v; want %v, %q", c.what, stale, err, c.stale, c.want)
		}
	}
}

// An ineffectiveEditor rebalances a pool without effect.
type ineffectiveEditor struct {
	poolEditor
	levelled int
}

func (k *ineffectiveEditor) rebalance() error {
	if k.levelled++; k.levelled > 1 {
		return errors.New("rebalanced twice")
	}
	return nil
}

func TestUnevenPoolIsRebalancedOnce(t *testing.T) {
	editor := new(ineffectiveEditor)
	p := &inventory.Pool{Groups: []inventory.PoolGroup{{Uneven: true, Members: []inventory.PoolMember{{Identity: "a", State: inventory.MemberOnline}}}}}
	err := awaitFullMember(func() (poolEditor, *inventory.Pool, error) { return editor, p, nil }, "a", 0)
	if !errors.Is(err, errCopyInProgress) || editor.levelled != 1 {
		t.Errorf("%v, after rebalancing %d times", err, editor.levelled)
	}
}

// A poolFixture is a machine with a pool that contains one file.
type poolFixture struct {
	*testing.T
	*testMachine
	members MemberDriver
	sum     string
}

// newPoolFixture creates the pool as setup does, and leaves it open.
func (l *testMachine) newPoolFixture(t *testing.T, kind api.PoolKind, vdev string, disks ...string) *poolFixture {
	t.Helper()
	return l.newPlannedFixture(t, api.SetupPlan{ServerUUID: me, Pool: kind, Compression: "on", VDevs: []api.VDev{{Type: vdev}}}, disks...)
}

// newPlannedFixture adds the disks to the plan's group, and creates its pool.
func (l *testMachine) newPlannedFixture(t *testing.T, p api.SetupPlan, disks ...string) *poolFixture {
	t.Helper()
	all, err := l.Disks()
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range all {
		for _, name := range disks {
			if filepath.Base(d.Path) == name {
				p.VDevs[0].Disks = append(p.VDevs[0].Disks, d)
			}
		}
	}
	for _, step := range []func(api.SetupPlan) error{l.Create, l.Stamp} {
		if err := step(p); err != nil {
			t.Fatal(err)
		}
	}
	y := &poolFixture{t, l, MemberDriver{l.PoolManager}, ""}
	y.sum = y.write("before")
	return y
}

// write writes an 8 MB file and returns its hash.
func (y *poolFixture) write(name string) string {
	y.Helper()
	block := make([]byte, 1<<20)
	for i := range block {
		block[i] = byte(i*7 + i>>8)
	}
	f, err := os.Create(filepath.Join(y.VarDir(), name))
	for range 8 {
		if err == nil {
			_, err = f.Write(block)
		}
	}
	if err == nil {
		err = f.Sync()
	}
	if err != nil {
		y.Fatal(err)
	}
	f.Close()
	return y.read(name)
}

func (y *poolFixture) read(name string) string {
	y.Helper()
	f, err := os.Open(filepath.Join(y.VarDir(), name))
	if err != nil {
		y.Fatal(err)
	}
	defer f.Close()
	h := sha256.New()
	if _, err := io.Copy(h, f); err != nil {
		y.Fatal(err)
	}
	return fmt.Sprintf("%x", h.Sum(nil))
}

// reopen closes and reopens the pool as a reboot would, so that later reads come from
// the disks.
func (y *poolFixture) reopen() {
	y.Helper()
	pools, err := y.Pools()
	if err != nil || len(pools) != 1 {
		y.Fatalf("%+v, %v", pools, err)
	}
	if err := y.Release(pools[0]); err != nil {
		y.Fatal(err)
	}
	y.start()
}

func (y *poolFixture) start() {
	y.Helper()
	pools, err := y.Pools()
	if err != nil || len(pools) != 1 {
		y.Fatalf("%+v, %v", pools, err)
	}
	if err := y.Import(pools[0]); err != nil {
		y.Fatal(err)
	}
	if now := y.read("before"); now != y.sum {
		y.Errorf("the file's hash is %s, want %s", now, y.sum)
	}
}

// diskIdentity returns the identity of the i-th test disk.
func diskIdentity(i int) string { return fmt.Sprintf("wwn naa.5000c5000000000%d", i) }

// expectDetached checks whether the driver reports disk i as out of the pool.
func (y *poolFixture) expectDetached(i int, want bool) {
	y.Helper()
	current, err := y.members.Read(diskIdentity(i))
	if err != nil || (current != nil) != want {
		y.Errorf("disk %d: %v, %v", i, current, err)
	}
}

// detach removes disk i. It must fail with reason, or succeed if reason is empty.
func (y *poolFixture) detach(i int, reason string) {
	y.Helper()
	var err error
	testbed.Poll(func() bool {
		err = y.members.DetachDisk(&resource.FormerMember{Identity: diskIdentity(i)})
		return err == nil || !strings.Contains(err.Error(), "will check again")
	})
	if (err == nil) != (reason == "") || err != nil && !strings.Contains(err.Error(), reason) {
		y.Errorf("detaching disk %d: %v, want %q", i, err, reason)
	}
}

// replace replaces disk old with disk new. It must fail with reason, or succeed if
// reason is empty.
func (y *poolFixture) replace(new, old int, reason string) {
	y.Helper()
	want := &resource.PoolMember{Identity: diskIdentity(new), Replaces: diskIdentity(old)}
	var err error
	testbed.Poll(func() bool {
		err = y.members.AddDisk(want)
		if err == nil || reason != "" {
			return true
		}
		return !errors.Is(err, errCopyInProgress) && !strings.Contains(err.Error(), "will retry")
	})
	if (err == nil) != (reason == "") || err != nil && !strings.Contains(err.Error(), reason) {
		y.Errorf("disk %d replacing disk %d: %v, want %q", new, old, err, reason)
	}
	if current, err := y.members.ReadMember(diskIdentity(new)); err != nil || (current != nil) != (reason == "") {
		y.Errorf("disk %d in the pool: %v, %v", new, current, err)
	}
}

func (y *poolFixture) expectHealth(want string) {
	y.Helper()
	var p *inventory.Pool
	var err error
	testbed.Poll(func() bool {
		p, err = y.Pool()
		if err != nil {
			return true
		}
		return p == nil || p.Busy == ""
	})
	if err != nil || p == nil || !strings.HasPrefix(p.Health(), want) {
		y.Errorf("the pool is %+v, %v; want %s", p, err, want)
	}
}

// unplug removes a disk from the fake /sys, and returns a function that puts it back.
func (y *poolFixture) unplug(name string) (back func()) {
	sys := y.Sys.(overSys).MapFS
	gone := fstest.MapFS{}
	for k, v := range sys {
		if strings.HasPrefix(k, "block/"+name+"/") {
			gone[k] = v
			delete(sys, k)
		}
	}
	return func() {
		for k, v := range gone {
			sys[k] = v
		}
	}
}

// overSys is a /sys with fake disks and real file systems.
type overSys struct{ fstest.MapFS }

func (s overSys) Open(name string) (fs.File, error) {
	if strings.HasPrefix(name, "fs/") {
		return os.DirFS("/sys").Open(name)
	}
	return s.MapFS.Open(name)
}

func (s overSys) ReadFile(name string) ([]byte, error) {
	if strings.HasPrefix(name, "fs/") {
		return os.ReadFile("/sys/" + name)
	}
	return s.MapFS.ReadFile(name)
}
