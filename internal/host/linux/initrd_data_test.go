package linux

import (
	"archive/tar"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
)

// openImage opens the root of an image that has these entries in addition to /etc and
// /var/lib, and returns its directory.
func openImage(t *testing.T, m *Machine, entries ...tar.Header) string {
	t.Helper()
	return openImageOn(t, m, api.Btrfs, entries...)
}

// openImageOn is like openImage, for a pool of the given kind.
func openImageOn(t *testing.T, m *Machine, kind api.PoolKind, entries ...tar.Header) string {
	t.Helper()
	content, sum := packRoot(t, append([]tar.Header{dirEntry("etc"), dirEntry("var"), dirEntry("var/lib")}, entries...)...)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.Write(content) }))
	defer s.Close()
	if err := os.MkdirAll(m.rootDir(sum), 0o755); err != nil { // in place of a subvolume
		t.Fatal(err)
	}
	dir, err := m.OpenRoot(t.Context(), agent.Pool{Kind: kind}, s.URL, sum, func(s string) { t.Log(s) })
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

func putText(t *testing.T, dir, name, text string) {
	t.Helper()
	if err := writeIfChanged(filepath.Join(dir, name), text, 0o644); err != nil {
		t.Fatal(err)
	}
}

func wantText(t *testing.T, dir, name, want string) {
	t.Helper()
	if got, err := os.ReadFile(filepath.Join(dir, name)); string(got) != want {
		t.Errorf("%s = %q, %v; want %q", name, got, err, want)
	}
}

func TestDataSurvivesImageChange(t *testing.T) {
	m, _ := rootMachine(t, "unused")
	image := func(version string) []tar.Header {
		return []tar.Header{dirEntry("var/lib/dpkg"), fileEntry("var/lib/dpkg/status", version, 0o644),
			dirEntry("var/lib/db"), fileEntry("var/lib/db/data", "empty", 0o600), fileEntry("var/lib/"+version, "seed", 0o644)}
	}
	rootID := func(dir string) string { return (&Machine{Root: dir}).RootID() }
	data := filepath.Join(m.varDir(), dataName)
	first := openImage(t, m, image("one")...)
	id := rootID(first)
	wantText(t, data, "db/data", "empty")
	putText(t, data, "db/data", "rows")
	if openImage(t, m, image("one")...); id == "" || rootID(first) != id {
		t.Errorf("root ID after a plain reboot = %q, want %q", rootID(first), id)
	}
	second := openImage(t, m, image("two")...)
	wantText(t, data, "db/data", "rows")
	wantText(t, data, "two", "seed")
	if openImage(t, m, image("one")...); rootID(first) == id || rootID(second) == id {
		t.Error("the root ID did not change with the root")
	}

	runtime.LockOSThread() // never unlocked, so the mount namespace ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
		t.Skipf("checking the mounts needs a mount namespace: %v", err)
	}
	root := t.TempDir()
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount(second, root, "", unix.MS_BIND, ""); err != nil {
		t.Fatal(err)
	}
	defer unix.Unmount(root, unix.MNT_DETACH)
	if err := m.mountData(second, root); err != nil {
		t.Fatal(err)
	}
	wantText(t, root, "var/lib/db/data", "rows")
	wantText(t, root, "var/lib/dpkg/status", "two")
}

// checkDataOnPool changes the image on a real pool, which is closed and opened again in
// between, as by a reboot.
func checkDataOnPool(t *testing.T, m *Machine, kind api.PoolKind, reboot func()) {
	boot := func(version string, use func(root string)) (dir string) {
		t.Helper()
		reboot()
		dir, root := openImageOn(t, m, kind, dirEntry("var/lib/dpkg"), fileEntry("var/lib/dpkg/status", version, 0o644)), t.TempDir()
		if err := unix.Mount(dir, root, "", unix.MS_BIND, ""); err != nil {
			t.Fatal(err)
		}
		defer unix.Unmount(root, unix.MNT_DETACH)
		if err := m.mountData(dir, root); err != nil {
			t.Fatal(err)
		}
		wantText(t, root, "var/lib/dpkg/status", version)
		use(root)
		return dir
	}
	boot("one", func(root string) { putText(t, root, "var/lib/db/data", "rows") })
	second := boot("two", func(root string) { wantText(t, root, "var/lib/db/data", "rows") })

	// An older agent left the data inside the root.
	putText(t, second, "var/lib/db/data", "older rows")
	putText(t, second, "var/lib/systemd/random-seed", "seed")
	if err := errors.Join(os.RemoveAll(filepath.Join(m.varDir(), dataName)), os.Remove(filepath.Join(m.varDir(), lastRootName))); err != nil {
		t.Fatal(err)
	}
	for _, version := range []string{"three", "one"} {
		boot(version, func(root string) { wantText(t, root, "var/lib/db/data", "older rows") })
	}
}

// An older agent kept the data in each root. The root that booted last has the current data.
func TestDataInOldRootIsKept(t *testing.T) {
	m, p := rootMachine(t, "unused")
	for name, age := range map[string]time.Duration{"a": 2 * time.Hour, "b": time.Hour, "c": 3 * time.Hour} {
		putText(t, m.rootDir(name), "var/lib/db/data", "rows of "+name)
		putText(t, m.rootDir(name), "var/lib/systemd/random-seed", "seed")
		if err := os.Chtimes(filepath.Join(m.rootDir(name), "var/lib/systemd/random-seed"), time.Time{}, time.Now().Add(-age)); err != nil {
			t.Fatal(err)
		}
	}
	dir := ""
	for _, version := range []string{"one", "two"} {
		dir = openImage(t, m, fileEntry("etc/version", version, 0o644))
		wantText(t, m.varDir(), "lib/db/data", "rows of b")
	}
	if err := os.RemoveAll(m.rootDir("b")); err != nil {
		t.Fatal(err)
	}
	if _, err := m.OpenRoot(t.Context(), p, "", filepath.Base(dir), func(string) {}); err == nil || !strings.Contains(err.Error(), "it is in root b, which was deleted") {
		t.Errorf("without the data: %v", err)
	}
}

func TestAccountsKeepTheirIDs(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("changing owners needs root")
	}
	m, _ := rootMachine(t, "unused")
	old := []tar.Header{fileEntry("etc/passwd", "root:x:0:0:::\nsshd:x:100:65534:::\nbus:x:101:101:::\n", 0o644), fileEntry("etc/group", "root:x:0:\nbus:x:101:\n", 0o644)}
	first := openImage(t, m, old...)
	putText(t, first, "etc/passwd", old[0].Linkname+"postgres:x:102:102::/var/lib/postgresql:/bin/sh\nbob:x:1000:1000:::\n")
	putText(t, first, "etc/group", old[1].Linkname+"postgres:x:102:bob,bus\n")

	// The new image swaps two IDs, and gives the ID of postgres to another account.
	owned := func(h tar.Header, uid, gid int) tar.Header { h.Uid, h.Gid = uid, gid; return h }
	second := openImage(t, m,
		fileEntry("etc/passwd", "root:x:0:0:::\nbus:x:100:100:::\nsshd:x:101:65534:::\nntp:x:102:102:::\n", 0o644),
		fileEntry("etc/group", "root:x:0:\nbus:x:100:\nntp:x:102:\n", 0o644), fileEntry("etc/shadow", "root:*:::::::\n", 0o640),
		owned(fileEntry("helper", "", 0o4750), 100, 100), linkEntry(tar.TypeLink, "helper2", "helper"), owned(dirEntry("var/lib/ntp"), 102, 102))
	wantText(t, second, "etc/passwd", "root:x:0:0:::\nbus:x:101:101:::\nsshd:x:100:65534:::\nntp:x:103:103:::\npostgres:x:102:102::/var/lib/postgresql:/bin/sh\n")
	wantText(t, second, "etc/group", "root:x:0:\nbus:x:101:\nntp:x:103:\npostgres:x:102:bus\n")
	wantText(t, second, "etc/shadow", "root:*:::::::\npostgres:!:::::::\n")
	for file, want := range map[string]string{filepath.Join(second, "helper"): "101:101 4750", filepath.Join(m.varDir(), "lib/ntp"): "103:103 755"} {
		var st syscall.Stat_t
		if err := syscall.Stat(file, &st); err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprintf("%d:%d %o", st.Uid, st.Gid, st.Mode&0o7777); got != want {
			t.Errorf("%s is %s, want %s", file, got, want)
		}
	}
	openImage(t, m, old...)
	if text, _ := os.ReadFile(filepath.Join(first, "etc/passwd")); !strings.HasSuffix(string(text), "\nntp:x:103:103:::\n") {
		t.Errorf("the first root did not inherit the new account:\n%s", text)
	}
}
