package hosttest

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/testbed"
)

// Debian returns the path of a shared Debian root file system, as testbed.DebianRoot does. It fails the
// test if the root cannot be built.
func Debian(t *testing.T, release, packages string, options ...string) string {
	t.Helper()
	RequirePrograms(t, "mmdebstrap")
	root, err := testbed.DebianRoot(release, packages, options...)
	if err != nil {
		t.Fatal(err)
	}
	return root
}

// Overlay returns a private, writable view of a shared Debian root.
func Overlay(t *testing.T, from string) string {
	t.Helper()
	dir := t.TempDir()
	root := filepath.Join(dir, "root")
	for _, d := range []string{"root", "upper", "work"} {
		if err := os.Mkdir(filepath.Join(dir, d), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	MustRun(t, "mount", "-t", "overlay", "overlay", "-o", fmt.Sprintf("lowerdir=%s,upperdir=%s/upper,workdir=%s/work", from, dir, dir), root)
	t.Cleanup(func() { MustRun(t, "umount", "-l", root) })
	return root
}

// InContainer boots a cached Debian root with the given packages in a systemd-nspawn container, and
// runs the named test of this test binary inside it.
func InContainer(t *testing.T, packages, test string) {
	RequirePrograms(t, "systemd-nspawn")
	root, shared := Debian(t, "bookworm", packages), t.TempDir()
	unit := "[Service]\nType=oneshot\nEnvironment=MUSTER_INSIDE=1\nStandardOutput=file:/shared/log\nStandardError=inherit\n" +
		"ExecStart=/shared/test -test.run ^" + test + "$ -test.v\n" +
		"ExecStopPost=/bin/sh -c 'echo $EXIT_STATUS >/shared/status; systemctl --no-block poweroff'\n"
	if err := os.WriteFile(filepath.Join(shared, "inside.service"), []byte(unit), 0o644); err != nil {
		t.Fatal(err)
	}
	program, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("cp", program, filepath.Join(shared, "test")).CombinedOutput(); err != nil {
		t.Fatalf("%s", out)
	}

	boot := exec.Command(filepath.Join(repositoryRoot(t), "scripts/nspawn"),
		"-b", "-D", root, "--volatile=overlay", "--private-network", "--console=read-only",
		fmt.Sprintf("--machine=muster-%d", os.Getpid()),
		"--bind="+shared+":/shared",
		"--bind-ro="+shared+"/inside.service:/etc/systemd/system/inside.service",
		"systemd.wants=inside.service")
	console := &bytes.Buffer{}
	boot.Stdout, boot.Stderr = console, console
	boot.WaitDelay = 10 * time.Second
	timeout := time.AfterFunc(3*testbed.Patience, func() { boot.Process.Kill() })
	err = boot.Run()
	timeout.Stop()

	log, _ := os.ReadFile(filepath.Join(shared, "log"))
	status, statusErr := os.ReadFile(filepath.Join(shared, "status"))
	t.Logf("%s", log)
	if strings.TrimSpace(string(status)) != "0" || !strings.Contains(string(log), "--- PASS: "+test) {
		t.Fatalf("%v, %v, status %q\n%s", err, statusErr, status, console)
	}
}

// repositoryRoot returns the nearest directory at or above the test's own that has a go.mod.
func repositoryRoot(t *testing.T) string {
	t.Helper()
	dir, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for ; dir != "/"; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			return dir
		}
	}
	t.Fatal("no directory above the test has a go.mod")
	return ""
}
