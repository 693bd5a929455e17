package storage

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/proto/setup"
)

const (
	me           = "00112233-4455-6677-8899-aabbccddeea1"
	otherMachine = "00112233-4455-6677-8899-aabbccddeea2"
	poolDisk     = 640 << 20
)

// A testMachine is an agent.SetupDriver with real pools and a fake clock.
type testMachine struct {
	*PoolManager
	key []byte
	now time.Time
}

func (l *testMachine) ServerUUID() string         { return l.UUID }
func (l *testMachine) PrivateKey() []byte         { return l.key }
func (l *testMachine) SetClock(t time.Time) error { l.now = t; return nil }
func (l *testMachine) Now() time.Time             { return l.now }

// newTestMachine returns a machine with the named disks, whose pools are mounted under
// dir.
func newTestMachine(dir, dev string, names ...string) (*testMachine, []byte) {
	sys := fstest.MapFS{}
	for i, n := range names {
		for k, v := range map[string]string{"device/type": "0", "device/vendor": "LAB", "device/model": "DISK", "size": fmt.Sprint(poolDisk / 512), "queue/rotational": "1",
			"device/vpd_pg80": fmt.Sprintf("\x00\x80\x00\x07LABSN0%d", i), "device/wwid": fmt.Sprintf("naa.5000c5000000000%d", i)} {
			sys["block/"+n+"/"+k] = &fstest.MapFile{Data: []byte(v)}
		}
	}
	private, public, err := setup.GenerateKey()
	if err != nil {
		panic(err)
	}
	m := &hardware.System{Log: slog.New(slog.DiscardHandler), Sys: sys, Proc: os.DirFS("/proc"), Dev: dev, Root: filepath.Join(dir, "root"), Run: filepath.Join(dir, "run"), UUID: me}
	return &testMachine{PoolManager: &PoolManager{System: m}, key: private, now: time.Unix(1000, 0)}, public
}

// approve plans and seals a setup, as the control plane would.
func approve(t testing.TB, l *testMachine, public []byte, q api.SetupRequest) (setup.Order, error) {
	t.Helper()
	disks, err := l.Disks()
	if err != nil {
		t.Fatal(err)
	}
	b, _ := json.Marshal(disks) // round-trip through the wire format
	disks = nil
	json.Unmarshal(b, &disks)
	p, err := disklayout.Realize(l.UUID, "S1", disks, q)
	if err != nil {
		return setup.Order{}, err
	}
	p.Digest = setup.PlanDigest(p)
	sealed, err := setup.Seal(public, setup.Bundle{ServerUUID: l.UUID, Attempt: 1, Plan: p.Digest, ProofKey: bytes.Repeat([]byte{1}, 32), URL: "https://m", APIKey: "mus_planted"})
	if err != nil {
		t.Fatal(err)
	}
	return setup.Order{ServerUUID: l.UUID, Attempt: 1, Time: time.Unix(1700000000, 0), Plan: p, Bundle: sealed}, nil
}

// testPoolLifecycle tests real pools of one kind through setup, reboot, image changes,
// a rejected second setup, a rebuild, and a move to another machine.
func testPoolLifecycle(t *testing.T, l *testMachine, public []byte, kind api.PoolKind) {
	q := api.SetupRequest{Pool: kind}
	quiet := func(agent.Progress) {}
	o, err := approve(t, l, public, q)
	if err != nil {
		t.Fatal(err)
	}
	if r := agent.Setup(o, l, nil, quiet); !r.OK {
		t.Fatal(r.Line)
	}
	start := func() agent.Boot {
		b, c := agent.Start("enroll", me, l)
		if b.Role != agent.RoleNode || c.APIKey != "mus_planted" || b.Pool.Kind != kind {
			t.Fatalf("Start returned %+v", b)
		}
		return b
	}
	b := start()
	if kind == api.Btrfs {
		checkBtrfsCompression(t, l.PoolManager)
	}
	st, err := os.Stat(l.credentialPath())
	if err != nil || st.Mode().Perm() != 0o600 {
		t.Errorf("the credential's file: %v, %v", st, err)
	}
	checkDataOnPool(t, l.PoolManager, kind, func() {
		if err := l.Release(b.Pool); err != nil {
			t.Fatal(err)
		}
		start()
	})
	// Restarting the agent while the pool is open finds it unchanged.
	start()
	if err := l.Release(b.Pool); err != nil {
		t.Fatal(err)
	}
	if _, err := approve(t, l, public, q); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "request a rebuild") {
		t.Errorf("a second setup: %v", err)
	}
	// An approval covers the disks as surveyed, so it is void once the pool has
	// changed.
	q.Rebuild = true
	if o, err = approve(t, l, public, q); err != nil {
		t.Fatal(err)
	}
	if r := agent.Setup(o, l, nil, quiet); !r.OK {
		t.Fatal(r.Line)
	}
	if r := agent.Setup(o, l, nil, quiet); r.OK || !strings.Contains(r.Line, "differ from the approved plan") {
		t.Errorf("the same order twice: %+v", r)
	}
	b = start()
	if err := l.Release(b.Pool); err != nil {
		t.Fatal(err)
	}
	l.UUID = otherMachine
	if _, err := approve(t, l, public, q); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "stamped by machine "+me) {
		t.Errorf("another machine's setup: %v", err)
	}
	if b, _ := agent.Start("node", otherMachine, l); b.Role != agent.RoleEnroll || !strings.Contains(b.Reason, "is not stamped with this machine's UUID") {
		t.Errorf("on another machine, Start returned %+v", b)
	}
	if err := l.Destroy(agent.Pool{Kind: kind, Name: "zones", GUID: b.Pool.GUID, Stamp: otherMachine}); err == nil {
		t.Error("another machine destroyed the pool")
	}
	l.UUID = me
	if err := l.Release(start().Pool); err != nil {
		t.Fatal(err)
	}
}

// TestSetupOnZFS runs in its own mount and PID namespaces, because zfs-fuse uses fixed
// paths and must not outlive the test.
func TestSetupOnZFS(t *testing.T) {
	hosttest.RequirePrograms(t, "zfs-fuse", "zpool", "zfs")
	defer parallelExcept(t, &zfsFuse)()
	dir := t.TempDir()
	prepare := func() {
		hosttest.MakeMountsPrivate(t)
		hosttest.Mount(t, "proc", "/proc", 0)
		hosttest.Mount(t, "tmpfs", "/run", 0)
		hosttest.Mount(t, "tmpfs", dir, 0)
		t.Cleanup(func() { unix.Unmount(dir, unix.MNT_DETACH) })
	}
	// zfs-fuse creates /zfs-kstat, which is removed if empty.
	if !hosttest.InNamespaces(t, syscall.CLONE_NEWNS|syscall.CLONE_NEWPID, prepare, func() { os.Remove("/zfs-kstat") }) {
		return
	}
	os.Mkdir(filepath.Join(dir, "dev"), 0o755)
	for _, n := range []string{"sdb", "sdc"} {
		hosttest.SparseFile(t, filepath.Join(dir, "dev", n), poolDisk)
	}
	l, public := newTestMachine(dir, filepath.Join(dir, "dev"), "sdb", "sdc")
	if out, err := exec.Command("mkfs.ext4", "-q", "-F", "-L", "home", filepath.Join(dir, "dev/sdb")).CombinedOutput(); err != nil {
		t.Logf("sdb stays empty: %v %s", err, out)
	}
	testPoolLifecycle(t, l, public, api.ZFS)
}

func TestSetupOnBtrfs(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	hosttest.RequirePrograms(t, "mkfs.btrfs", "losetup")
	if known, _ := os.ReadFile("/proc/filesystems"); !strings.Contains(string(known), "\tbtrfs\n") {
		t.Skip("this kernel does not support btrfs")
	}
	dir := t.TempDir()
	var names []string
	for _, n := range []string{"a", "b"} {
		out, err := exec.Command("losetup", "-f", "--show", hosttest.SparseFile(t, filepath.Join(dir, n), poolDisk)).CombinedOutput()
		if err != nil {
			t.Skipf("no loop device available: %v %s", err, out)
		}
		dev := strings.TrimSpace(string(out))
		t.Cleanup(func() { exec.Command("losetup", "-d", dev).Run() })
		names = append(names, filepath.Base(dev))
	}
	l, public := newTestMachine(dir, "/dev", names...)
	t.Cleanup(func() { (&btrfs{l.PoolManager}).close("") })
	testPoolLifecycle(t, l, public, api.Btrfs)
}

// checkBtrfsCompression checks that a new file is compressed wherever it is in the pool.
func checkBtrfsCompression(t *testing.T, m *PoolManager) {
	b := &btrfs{m}
	root, err := b.EnsureRoot("probe")
	if err != nil {
		t.Fatal(err)
	}
	for _, dir := range []string{b.mountPoint(), m.VarDir(), root} {
		file, value := filepath.Join(dir, "probe"), make([]byte, 16)
		if err := os.WriteFile(file, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		if n, err := unix.Getxattr(file, "btrfs.compression", value); err != nil || string(value[:n]) != "zstd" {
			t.Errorf("compression of %s: %q, %v; want zstd", file, value, err)
		}
	}
}
