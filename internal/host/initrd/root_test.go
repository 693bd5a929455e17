package initrd

import (
	"archive/tar"
	"errors"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/host/passwd"
	"muster.internal/internal/sys/atomicfile"
)

// testRoots is a Roots whose pool and root file systems are plain directories below root.
type testRoots struct {
	Roots
	root string
}

func newTestRoots(t *testing.T, sum string) *testRoots {
	t.Helper()
	m := &testRoots{root: t.TempDir()}
	m.Roots = Roots{Pool: m, VarDir: filepath.Join(m.root, "zones/var"), Run: filepath.Join(m.root, "run/muster-host")}
	for _, d := range []string{m.VarDir, m.rootDir(sum)} {
		if err := os.MkdirAll(d, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	return m
}

func (m *testRoots) rootDir(name string) string { return filepath.Join(m.root, "zones/roots", name) }

func (m *testRoots) EnsureRoot(name string) (string, error) {
	return m.rootDir(name), os.MkdirAll(m.rootDir(name), 0o755)
}

func (m *testRoots) RootNames() ([]string, error) { return fs.Glob(os.DirFS(m.rootDir("")), "*") }

// A root is downloaded once. Neither the leftovers of a power loss nor a download with
// the wrong hash is ever used as a root.
func TestOpenRoot(t *testing.T) {
	content, sum := hosttest.PackRoot(t, hosttest.DirEntry("etc"), hosttest.FileEntry("etc/hello", "hello\n", 0o644))
	asked, answer := 0, func(w http.ResponseWriter) { w.Write(content) }
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		asked++
		answer(w)
	}))
	defer s.Close()
	m := newTestRoots(t, sum)
	part, dir := filepath.Join(m.VarDir, rootPart), m.rootDir(sum)
	open := func() error {
		got, err := m.OpenRoot(t.Context(), s.URL, sum, func(string) {})
		if err == nil && got != dir {
			t.Errorf("OpenRoot returned %s", got)
		}
		return err
	}
	fails := func(what, want string) {
		t.Helper()
		if err := open(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", what, err)
		}
		if _, err := os.Stat(part); err == nil {
			t.Errorf("%s: the partial download was kept", what)
		}
		if _, err := os.Stat(filepath.Join(dir, rootMark)); err == nil {
			t.Errorf("%s: the root is marked complete", what)
		}
	}
	full := answer
	answer = func(w http.ResponseWriter) { http.Error(w, "not assigned to this machine", http.StatusNotFound) }
	fails("refused", "404 Not Found: not assigned to this machine")
	answer = func(w http.ResponseWriter) { w.Write(content[:len(content)-1]) }
	fails("interrupted", "the download does not match the image")
	answer = func(w http.ResponseWriter) {
		w.Header().Set("Content-Length", "1000000")
		w.Write(content)
	}
	fails("cut off", "unexpected EOF")
	answer = full

	for name, content := range map[string]string{part: "half", filepath.Join(dir, "half/of/it"): "x", filepath.Join(dir, "etc/hello"): "half"} {
		if err := atomicfile.Ensure(name, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := open(); err != nil {
		t.Fatal(err)
	}
	if b, err := os.ReadFile(filepath.Join(dir, "etc/hello")); string(b) != "hello\n" {
		t.Errorf("%q, %v", b, err)
	}
	for _, gone := range []string{part, filepath.Join(dir, "half")} {
		if _, err := os.Lstat(gone); err == nil {
			t.Errorf("%s is left", gone)
		}
	}
	before := asked
	if err := os.WriteFile(filepath.Join(dir, "etc/hello"), []byte("changed here"), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := open(); err != nil || asked != before {
		t.Errorf("second open: %v, %d downloads", err, asked-before)
	}
	if b, _ := os.ReadFile(filepath.Join(dir, "etc/hello")); string(b) != "changed here" {
		t.Errorf("a local change was lost: %q", b)
	}
	// Interrupted between download and unpacking.
	if err := os.Remove(filepath.Join(dir, rootMark)); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(part, content, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := open(); err != nil || asked != before {
		t.Errorf("with a finished download: %v, %d downloads", err, asked-before)
	}
}

func TestUnpack(t *testing.T) {
	content, _ := hosttest.PackRoot(t, hosttest.DirEntry("./bin"), hosttest.FileEntry("./bin/su", "su", 0o4755), hosttest.DirEntry("tmp"), hosttest.FileEntry("tmp/x", "", 0o600),
		hosttest.LinkEntry(tar.TypeSymlink, "sh", "bin/su"), hosttest.LinkEntry(tar.TypeLink, "./other", "./bin/su"), hosttest.LinkEntry(tar.TypeSymlink, "away", "/nowhere"))
	file, dir := filepath.Join(t.TempDir(), "a"), t.TempDir()
	if err := os.WriteFile(file, content, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := unpack(file, dir); err != nil {
		t.Fatal(err)
	}
	su, err := os.Stat(filepath.Join(dir, "bin/su"))
	if err != nil || su.Mode() != os.ModeSetuid|0o755 || !su.ModTime().Equal(time.Unix(1700000000, 0)) {
		t.Errorf("%v, %v", su, err)
	}
	if other, err := os.Stat(filepath.Join(dir, "other")); err != nil || !os.SameFile(su, other) {
		t.Errorf("%v, %v", other, err)
	}
	if d, err := os.Stat(filepath.Join(dir, "bin")); err != nil || !d.ModTime().Equal(time.Unix(1700000000, 0)) {
		t.Errorf("%v, %v", d, err)
	}
	for name, want := range map[string]string{"sh": "bin/su", "away": "/nowhere"} {
		if to, err := os.Readlink(filepath.Join(dir, name)); to != want {
			t.Errorf("%s: %q, %v", name, to, err)
		}
	}
}

// No archive can write outside the directory.
func TestUnpackStaysInside(t *testing.T) {
	out := t.TempDir()
	for name, entries := range map[string][]tar.Header{
		"up":              {hosttest.FileEntry("../planted", "x", 0o644)},
		"an absolute one": {hosttest.FileEntry(out+"/planted", "x", 0o644)},
		"through a link":  {hosttest.LinkEntry(tar.TypeSymlink, "d", out), hosttest.FileEntry("d/planted", "x", 0o644)},
		"over a link":     {hosttest.LinkEntry(tar.TypeSymlink, "f", out+"/planted"), hosttest.FileEntry("f", "x", 0o644)},
		"a link up":       {hosttest.LinkEntry(tar.TypeLink, "f", "../planted")},
		"a directory":     {hosttest.LinkEntry(tar.TypeSymlink, "d", out), hosttest.DirEntry("d/planted")},
		"a device":        {tar.Header{Typeflag: tar.TypeChar, Name: "null", Mode: 0o666, Devmajor: 1, Devminor: 3}},
	} {
		content, _ := hosttest.PackRoot(t, entries...)
		file, dir := filepath.Join(t.TempDir(), "a"), filepath.Join(out, "in")
		if err := os.Mkdir(dir, 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, content, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := unpack(file, dir); err == nil {
			t.Errorf("%s: unpack succeeded", name)
		}
		os.RemoveAll(dir)
		if left, _ := os.ReadDir(out); len(left) > 0 {
			t.Errorf("%s: it left %v", name, left)
		}
	}
}

func TestConfigureRoot(t *testing.T) {
	m := newTestRoots(t, "one")
	args := agent.Args{MAC: "52:54:00:00:00:01", Address: netip.MustParsePrefix("10.77.0.101/24"), Gateway: netip.MustParseAddr("10.77.0.254"),
		Resolvers: []netip.Addr{netip.MustParseAddr("9.9.9.9")}}
	read := func(name string) string {
		b, _ := os.ReadFile(name)
		return string(b)
	}
	ids := ""
	for _, root := range []string{"one", "two"} {
		dir := m.rootDir(root)
		if err := atomicfile.Ensure(filepath.Join(dir, "etc/shadow"), "root:*:19000::::::\n", 0o640); err != nil {
			t.Fatal(err)
		}
		if err := m.configureRoot(dir, args, "$6$s$h"); err != nil {
			t.Fatal(err)
		}
		ids += read(filepath.Join(dir, "etc/machine-id"))
		if got := read(filepath.Join(dir, "etc/shadow")); got != "root:$6$s$h:19000::::::\n" {
			t.Errorf("shadow: %q", got)
		}
		if got := read(filepath.Join(dir, "etc/resolv.conf")); got != generatedHeader+"nameserver 9.9.9.9\n" {
			t.Errorf("resolv.conf: %q", got)
		}
	}
	if len(ids) != 66 || ids[:33] != ids[33:] {
		t.Errorf("the roots have different machine IDs: %q", ids)
	}
	want := generatedHeader + "# Files in /etc/systemd/network take precedence.\n[Match]\nMACAddress=52:54:00:00:00:01\nType=ether\n\n[Network]\n" +
		"Address=10.77.0.101/24\nKeepConfiguration=static\nGateway=10.77.0.254\nDNS=9.9.9.9\n"
	network := filepath.Join(m.root, "run/systemd/network/zz-boot.network")
	if got := read(network); got != want {
		t.Errorf("network: %s", got)
	}

	dir := m.rootDir("one")
	if err := os.WriteFile(filepath.Join(dir, "etc/resolv.conf"), []byte("nameserver 1.1.1.1\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	args.Leased = true
	if err := m.configureRoot(dir, args, ""); err != nil {
		t.Fatal(err)
	}
	if got := read(filepath.Join(dir, "etc/shadow")); got != "root:$6$s$h:19000::::::\n" {
		t.Errorf("without a new password: %q", got)
	}
	if got := read(filepath.Join(dir, "etc/resolv.conf")); got != "nameserver 1.1.1.1\n" {
		t.Errorf("a hand-written resolv.conf: %q", got)
	}
	if got := read(network); !strings.HasSuffix(got, "\nDHCP=ipv4\nKeepConfiguration=dhcp\n\n[DHCPv4]\nClientIdentifier=mac\n") || strings.Contains(got, "Address=10.") {
		t.Errorf("a lease: %s", got)
	}
	if err := m.configureRoot(dir, args, passwd.NoPassword); err != nil || read(filepath.Join(dir, "etc/shadow")) != "root:*:19000::::::\n" {
		t.Errorf("no password any more: %v, %q", err, read(filepath.Join(dir, "etc/shadow")))
	}
}

func TestPoolMounts(t *testing.T) {
	const before, after = "22 1 0:20 / ", " rw,noatime - btrfs /dev/vdb rw\n"
	for text, want := range map[string]string{
		"": "",
		before + "/proc" + after + before + "/zones" + after + before + "/sysroot" + after: "/zones",
		before + "/zones/var" + after + before + "/zones/roots/00" + after:                 "/zones/var /zones/roots/00",
		before + "/zones" + after + before + "/zones/var" + after:                          "/zones",
		before + "/zonesx" + after + before + "/x/zones" + after:                           "",
	} {
		file := filepath.Join(t.TempDir(), "mountinfo")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := poolMounts(file); err != nil || !slices.Equal(got, strings.Fields(want)) {
			t.Errorf("%s: %v, %v", text, got, err)
		}
	}
}

func TestResolvConfLinkIsResolvedInRoot(t *testing.T) {
	const own = "nameserver 1.1.1.1\n"
	m := newTestRoots(t, "one")
	dir, outside := m.rootDir("one"), filepath.Join(t.TempDir(), "resolv.conf")
	resolv := filepath.Join(dir, "etc/resolv.conf")
	args := agent.Args{Resolvers: []netip.Addr{netip.MustParseAddr("9.9.9.9")}}
	for target, want := range map[string]string{outside: resolvConf(args.Resolvers), "/etc/resolv.site": own} {
		os.Remove(resolv)
		err := errors.Join(atomicfile.Ensure(outside, own, 0o644), atomicfile.Ensure(filepath.Join(dir, "etc/resolv.site"), own, 0o644),
			os.Symlink(target, resolv), m.configureRoot(dir, args, ""))
		if err != nil {
			t.Fatal(err)
		}
		if got, err := readInRoot(dir, "etc/resolv.conf"); string(got) != want {
			t.Errorf("a link to %s: got %q, %v; want %q", target, got, err, want)
		}
	}
}

func TestSparseFileIsExtracted(t *testing.T) {
	root, err := os.OpenRoot(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	u := &unpacker{Root: root}
	defer u.closeParent()
	const content = "a\x00\x00\x00"
	h := &tar.Header{Typeflag: tar.TypeGNUSparse, Name: "lastlog", Mode: 0o644, Uid: os.Getuid(), Gid: os.Getgid()}
	if err := u.extractEntry(h, strings.NewReader(content)); err != nil {
		t.Fatal(err)
	}
	if got, err := root.ReadFile("lastlog"); string(got) != content {
		t.Errorf("the file holds %q (%v), want %q", got, err, content)
	}
}

func TestFailedUnpackingFreesItsSpace(t *testing.T) {
	content, sum := hosttest.PackRoot(t, hosttest.FileEntry("big", "x", 0o644), hosttest.FileEntry("missing/file", "x", 0o644))
	m := newTestRoots(t, sum)
	if err := os.WriteFile(filepath.Join(m.VarDir, rootPart), content, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := m.OpenRoot(t.Context(), "", sum, func(string) {}); err == nil || !strings.Contains(err.Error(), "unpacking it") {
		t.Fatalf("got %v, want a failure to unpack", err)
	}
	if left, err := os.ReadDir(m.rootDir(sum)); len(left) > 0 {
		t.Errorf("the root still holds %v (%v)", left, err)
	}
}

func TestFullPoolNamesTheOldRoots(t *testing.T) {
	if !hosttest.InNamespaces(t, unix.CLONE_NEWNS, func() { hosttest.MakeMountsPrivate(t) }, func() {}) {
		return
	}
	content, sum := hosttest.PackRoot(t, hosttest.FileEntry("big", strings.Repeat("x", 1<<20), 0o644))
	m := newTestRoots(t, sum)
	if err := os.WriteFile(filepath.Join(m.VarDir, rootPart), content, 0o600); err != nil {
		t.Fatal(err)
	}
	dir, err := m.EnsureRoot(sum)
	if err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("small", dir, "tmpfs", 0, "size=64k"); err != nil {
		t.Fatal(err)
	}
	defer unix.Unmount(dir, unix.MNT_DETACH)
	_, err = m.OpenRoot(t.Context(), "", sum, func(string) {})
	if want := "delete the roots of older images in " + m.rootDir(""); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %q", err, want)
	}
	if _, err := os.Stat(filepath.Join(m.VarDir, rootPart)); err == nil {
		t.Error("the archive still fills the pool")
	}
}
