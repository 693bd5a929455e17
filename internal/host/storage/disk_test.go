package storage

import (
	"crypto/sha256"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/hosttest"
)

// A diskFixture provides loop devices as disks, with a fake /sys that lists them.
type diskFixture struct {
	*testing.T
	*DiskDriver
	dir string
	sys fstest.MapFS
}

// newDiskFixture returns a diskFixture. The test must have called ownMounts.
func newDiskFixture(t *testing.T) *diskFixture {
	hosttest.RequirePrograms(t, "losetup", "mkfs.xfs", "mkfs.ext4", "mkfs.btrfs")
	dir := t.TempDir()
	sys := fstest.MapFS{"block": &fstest.MapFile{Mode: os.ModeDir | 0o755}}
	m := &DataDisks{System: &hardware.System{Log: slog.New(slog.DiscardHandler), Sys: sys, Proc: os.DirFS("/proc"), Dev: "/dev"}}
	m.Run = filepath.Join(dir, "run")
	state := filepath.Join(dir, "state")
	if err := os.Mkdir(state, 0o700); err != nil {
		t.Fatal(err)
	}
	return &diskFixture{t, &DiskDriver{m: m, stateDir: state}, dir, sys}
}

// newDisk creates an unplugged disk that is large enough for every file system.
func (s *diskFixture) newDisk(name string) (device string) {
	s.Helper()
	return s.attach(hosttest.SparseFile(s.T, filepath.Join(s.dir, name), 320<<20))
}

func (s *diskFixture) attach(file string) (device string) {
	s.Helper()
	out, err := exec.Command("losetup", "-f", "--show", file).CombinedOutput()
	if err != nil {
		s.Skipf("no loop device available: %v %s", err, out)
	}
	device = strings.TrimSpace(string(out))
	s.Cleanup(func() {
		if backingFile(device) == file { // the device name may have been reused
			exec.Command("losetup", "-d", device).Run()
		}
	})
	return device
}

// backingFile returns the file behind a loop device, if any.
func backingFile(device string) string {
	file, _ := os.ReadFile("/sys/block/" + filepath.Base(device) + "/loop/backing_file")
	return strings.TrimSpace(string(file))
}

func (s *diskFixture) plug(device, wwn string) {
	s.Helper()
	var st unix.Stat_t
	if err := unix.Stat(device, &st); err != nil {
		s.Fatal(err)
	}
	for k, v := range map[string]string{"device/type": "0", "device/vendor": "LAB", "device/model": "DISK", "size": fmt.Sprint(320 << 20 / 512), "queue/rotational": "1",
		"device/wwid": "naa.5000c5000000000" + wwn, "dev": fmt.Sprintf("%d:%d", unix.Major(st.Rdev), unix.Minor(st.Rdev))} {
		s.sys["block/"+filepath.Base(device)+"/"+k] = &fstest.MapFile{Data: []byte(v)}
	}
}

func (s *diskFixture) pull(device string) {
	for k := range s.sys {
		if strings.HasPrefix(k, "block/"+filepath.Base(device)+"/") {
			delete(s.sys, k)
		}
	}
}

const dataID = "019df26e-2d00-7eb7-bf41-46fb0ce1b14"

// declaredDisk returns the declaration of disk n, identified by its WWN.
func (s *diskFixture) declaredDisk(n, wwn, filesystem string) *resource.DataDisk {
	d := &resource.DataDisk{ID: dataID + n, Identity: "wwn naa.5000c5000000000" + wwn, Path: filepath.Join(s.dir, "disks", n), Filesystem: filesystem}
	s.Cleanup(func() { unix.Unmount(d.Path, unix.MNT_DETACH) })
	return d
}

// put applies d as the agent would, and returns the outcome or error text.
func (s *diskFixture) put(d *resource.DataDisk) string {
	s.Helper()
	current, err := s.Read(d.Path)
	if err != nil {
		return err.Error()
	}
	r := resource.Resource{Disk: d}
	want, _ := r.DesiredState(nil)
	if current.Satisfies(want) {
		return "ok"
	}
	if err := s.DiskDriver.Put(d, current); err != nil {
		return err.Error()
	}
	if current, err = s.Read(d.Path); err != nil || !current.Satisfies(want) {
		s.Errorf("it reads back as %v, %v", current, err)
	}
	return "mounted"
}

func (s *diskFixture) expect(what, got, want string) {
	s.Helper()
	if want == "" && got != "" || !strings.Contains(got, want) {
		s.Errorf("%s: got %s, want %s", what, got, want)
	}
}

// fingerprint returns a value that changes when the disk is written: its file's time
// and size, and the hash of both ends.
func (s *diskFixture) fingerprint(device string) string {
	s.Helper()
	f, err := os.Open(device)
	if err != nil {
		s.Fatal(err)
	}
	defer f.Close()
	var st unix.Stat_t
	if err := unix.Stat(backingFile(device), &st); err != nil {
		s.Fatal(err)
	}
	h := sha256.New()
	for _, at := range []int64{0, 319 << 20} {
		if _, err := io.Copy(h, io.NewSectionReader(f, at, 1<<20)); err != nil {
			s.Fatal(err)
		}
	}
	return fmt.Sprintf("%d.%09d %d %x", st.Mtim.Sec, st.Mtim.Nsec, st.Blocks, h.Sum(nil))
}

// A disk for an OSD is labeled once, and its device file never leads to another disk.
func TestBlueStoreDisk(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	s := newDiskFixture(t)
	a := s.newDisk("a")
	s.plug(a, "a")
	d := s.declaredDisk("a", "a", resource.BlueStore)
	s.expect("blank", s.put(d), "mounted")
	osd, err := os.OpenFile(filepath.Join(d.Path, "block"), os.O_RDWR|unix.O_EXCL|unix.O_SYNC, 0)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := osd.WriteAt([]byte("CD001"), 32769); err != nil { // a client's data
		t.Fatal(err)
	}
	s.expect("in use", s.put(d), "ok")
	s.expect("removed while open", fmt.Sprint(s.Remove(d.Path)), "still in use")
	osd.Close()
	_, _, err = openUnused(s.m.System, d.Identity, "")
	s.expect("while the OSD is stopped", fmt.Sprint(err), "is in use")

	before := s.fingerprint(a)
	if err := s.Remove(d.Path); err != nil {
		t.Fatal(err)
	}
	s.expect("another ID", s.put(s.declaredDisk("b", "a", resource.BlueStore)), "it contains bluestore (guid "+d.ID)
	s.expect("a file system", s.put(s.declaredDisk("a", "a", "xfs")), "refusing to write")
	s.expect("again", s.put(d), "mounted")
	s.expect("its content", s.fingerprint(a), before)

	s.pull(a)
	hosttest.MustRun(t, "dd", "if=/dev/zero", "of="+a, "bs=1M", "count=1", "conv=fsync")
	s.plug(a, "b")
	s.expect("another disk has its name", s.put(d), "is missing")
	if _, err := os.Stat(filepath.Join(d.Path, "block")); !os.IsNotExist(err) {
		t.Errorf("the device file remains: %v", err)
	}
}

// A blank disk is formatted, mounted, unmounted and remounted with its data, then
// pulled and plugged in again under another name.
func TestDataDisk(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	for _, filesystem := range []string{"xfs", "ext4", "btrfs"} {
		t.Run(filesystem, func(t *testing.T) {
			s := newDiskFixture(t)
			a := s.newDisk("a")
			s.plug(a, "a")
			d := s.declaredDisk("a", "a", filesystem)
			s.expect("blank", s.put(d), "mounted")
			s.expect("again", s.put(d), "ok")
			note := filepath.Join(d.Path, "note")
			if err := os.WriteFile(note, []byte("kept"), 0o600); err != nil {
				t.Fatal(err)
			}
			f, err := os.Open(note)
			if err != nil {
				t.Fatal(err)
			}
			if err := s.Remove(d.Path); err == nil || !strings.Contains(err.Error(), "still in use") {
				t.Errorf("while a file is open: %v", err)
			}
			f.Close()
			if err := s.Remove(d.Path); err != nil {
				t.Error(err)
			}
			if current, err := s.Read(d.Path); current != nil || err != nil {
				t.Errorf("%v %v", current, err)
			}
			if _, err := os.Stat(d.Path); !os.IsNotExist(err) {
				t.Errorf("the mount point was not removed: %v", err)
			}
			s.expect("mounted again", s.put(d), "mounted")
			if text, err := os.ReadFile(note); string(text) != "kept" {
				t.Errorf("%q %v", text, err)
			}
			before := s.m.DiskPresence([]resource.DataDisk{*d})
			s.pull(a)
			if s.m.DiskPresence([]resource.DataDisk{*d}) == before {
				t.Error("DiskPresence did not change")
			}
			if current, err := s.Read(d.Path); err != nil || current["id"] != resource.Gone {
				t.Errorf("state after pulling: %v, %v", current, err)
			}
			s.expect("pulled", s.put(d), "disk "+d.ID+" ("+d.Identity+") is missing")
			if current, err := s.Read(d.Path); current != nil || err != nil {
				t.Errorf("the stale mount remains: %v, %v", current, err)
			}
			exec.Command("losetup", "-d", a).Run()
			other := s.attach(filepath.Join(s.dir, "a"))
			t.Cleanup(func() { unix.Unmount(d.Path, unix.MNT_DETACH) })
			s.plug(other, "a")
			s.expect("plugged in again", s.put(d), "mounted")
			if text, err := os.ReadFile(note); string(text) != "kept" {
				t.Errorf("%q %v", text, err)
			}
		})
	}
}

// A disk that is not blank, or that cannot be opened exclusively, is left completely
// unchanged.
func TestDataDiskRefuses(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	s := newDiskFixture(t)
	a, b := s.newDisk("a"), s.newDisk("b")
	run := func(name string, args ...string) {
		t.Helper()
		if out, err := exec.Command(name, args...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v %s", name, err, out)
		}
	}
	write := func(at int64, text string) func() {
		return func() {
			f, err := os.OpenFile(a, os.O_WRONLY, 0)
			if err != nil {
				t.Fatal(err)
			}
			defer f.Close()
			if _, err := f.WriteAt([]byte(text), at); err != nil {
				t.Fatal(err)
			}
			f.Sync()
		}
	}
	clean := func() { run("blkdiscard", "-z", a) }
	d := s.declaredDisk("a", "a", "xfs")
	for _, c := range []struct {
		name string
		do   func()
		want string
	}{
		{"another file system", func() { run("mkfs.ext4", "-q", "-F", a) }, "it contains ext4"},
		{"another id", func() { run("mkfs.xfs", "-q", "-f", "-m", "uuid="+dataID+"b", a) }, "it contains xfs"},
		{"the id, and another kind", func() { run("mkfs.ext4", "-q", "-F", "-U", d.ID, a) }, "it contains ext4"},
		{"the id, and partitions", func() {
			run("mkfs.xfs", "-q", "-f", "-m", "uuid="+d.ID, a)
			write(510, "\x55\xaa")()
			write(446, "\x80\x00\x00\x00\x83\x00\x00\x00\x01\x00\x00\x00\x01\x00\x00\x00")()
		}, "it contains"},
		{"one byte at the end", write(320<<20-1, "x"), "it contains"},
		{"one byte in the middle", write(160<<20, "x"), "it contains"},
		{"one byte at a btrfs superblock copy", write(64<<20+7, "x"), "it contains"},
		{"a member of a pool", func() { run("mkfs.btrfs", "-q", "-f", "-L", "zones:"+me, a) }, "it contains"},
	} {
		clean()
		c.do()
		s.pull(a)
		s.plug(a, "a")
		before := s.fingerprint(a)
		s.expect(c.name, s.put(d), c.want)
		if s.fingerprint(a) != before {
			t.Errorf("%s: it was written to", c.name)
		}
		if marks, _ := os.ReadDir(s.stateDir); len(marks) > 0 {
			t.Errorf("%s: %v", c.name, marks)
		}
	}
	clean()
	blankA, blankB := s.fingerprint(a), s.fingerprint(b)
	s.sys["block/"+filepath.Base(a)+"/ro"] = &fstest.MapFile{Data: []byte("1")}
	s.expect("read-only", s.put(d), "write protection")
	delete(s.sys, "block/"+filepath.Base(a)+"/ro")
	s.sys["block/"+filepath.Base(a)+"/holders/dm-0"] = &fstest.MapFile{}
	s.expect("held", s.put(d), "in use: dm-0")
	delete(s.sys, "block/"+filepath.Base(a)+"/holders/dm-0")
	s.plug(b, "a")
	s.expect("two of one identity", s.put(d), "2 disks have the identity")
	s.pull(b)
	own, err := os.OpenFile(a, os.O_RDONLY|unix.O_EXCL, 0)
	if err != nil {
		t.Fatal(err)
	}
	s.expect("opened by another process", s.put(d), "exclusively")
	own.Close()
	if s.fingerprint(a) != blankA || s.fingerprint(b) != blankB {
		t.Error("it was written to")
	}
	// If something else is mounted at the path, it is neither unmounted nor mounted
	// over.
	s.expect("blank", s.put(d), "mounted")
	s.pull(a)
	s.plug(a, "c")
	s.plug(b, "a")
	s.expect("another disk at the same path", s.put(d), "something else is mounted")
	if s.fingerprint(b) != blankB {
		t.Error("the other disk was written to")
	}
}

// The next apply completes formatting that crashed at any step, but only on the disk
// where it started.
func TestDataDiskAfterACrash(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	s := newDiskFixture(t)
	a := s.newDisk("a")
	s.plug(a, "a")
	d := s.declaredDisk("a", "a", "ext4")
	mark := filepath.Join(s.stateDir, "formatting-"+d.ID)
	for _, c := range []struct {
		name, mark string
		made       func() error
		want       string
	}{
		{"before the tool", d.Identity, func() error { return nil }, "mounted"},
		{"in the tool", d.Identity, func() error { return os.WriteFile(a, []byte("half of something"), 0) }, "mounted"},
		{"after the tool", d.Identity, func() error { return exec.Command("mkfs.ext4", "-q", "-F", "-U", d.ID, a).Run() }, "mounted"},
		{"begun on another disk", "wwn x", func() error { return os.WriteFile(a, []byte("half of something"), 0) }, "it contains"},
		{"begun, then formatted by someone else", d.Identity, func() error { return exec.Command("mkfs.xfs", "-q", "-f", a).Run() }, "it contains xfs"},
		{"never begun", "", func() error { return os.WriteFile(a, []byte("half of something"), 0) }, "it contains"},
	} {
		if out, err := exec.Command("blkdiscard", "-z", a).CombinedOutput(); err != nil {
			t.Fatalf("%v %s", err, out)
		}
		if err := c.made(); err != nil {
			t.Fatal(err)
		}
		os.Remove(mark)
		if c.mark != "" {
			if err := os.WriteFile(mark, []byte(c.mark), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		s.expect(c.name, s.put(d), c.want)
		if _, err := os.Stat(mark); c.want == "mounted" && !os.IsNotExist(err) {
			t.Errorf("%s: the marker remains: %v", c.name, err)
		}
		unix.Unmount(d.Path, 0)
	}
}

// A container of a disk can start only while the disk's marker exists.
func TestMarkerFollowsMount(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	s := newDiskFixture(t)
	s.plug(s.newDisk("a"), "1")
	d := s.declaredDisk("1", "1", "ext4")
	expectMarker := func(when string, want bool) {
		t.Helper()
		if err := s.m.MarkMountedDisks(&resource.Declaration{Resources: []resource.Resource{{Disk: d}}}); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(s.m.mountedMark(d.ID)); (err == nil) != want {
			t.Errorf("%s: the marker should exist: %t, but: %v", when, want, err)
		}
	}
	expectMarker("before the mount", false)
	if err := s.Put(d, nil); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(s.m.mountedMark(d.ID)); err != nil {
		t.Errorf("mounting left no marker: %v", err)
	}
	expectMarker("when found mounted", true)
	if err := s.Remove(d.Path); err != nil {
		t.Fatal(err)
	}
	expectMarker("after the removal", false)
}
