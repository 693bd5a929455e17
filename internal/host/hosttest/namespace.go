package hosttest

import (
	"context"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// InNamespaces reruns the test in new namespaces, and reports whether this process
// is that rerun.
func InNamespaces(t *testing.T, flags uintptr, before func(), leave func()) bool {
	const mark = "MUSTER_TEST_NAMESPACE"
	if os.Getenv(mark) == t.Name() {
		before()
		return true
	}
	if os.Getuid() != 0 {
		t.Skip("creating namespaces requires root")
	}
	ctx, cancel := context.WithTimeout(context.Background(), 8*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.run", "^"+t.Name()+"$", "-test.v")
	cmd.Env = append(os.Environ(), mark+"="+t.Name())
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: flags}
	out, err := cmd.CombinedOutput()
	leave()
	if err == nil && strings.Contains(string(out), "--- SKIP: "+t.Name()+" ") {
		t.Skipf("%s", out)
	}
	if err != nil || !strings.Contains(string(out), "--- PASS: "+t.Name()) {
		t.Errorf("%v\n%s", err, out)
	} else if strings.Contains(string(out), "--- SKIP: ") {
		t.Logf("%s", out) // scripts/suite must see a skipped subtest
	}
	return false
}

// Mount mounts a file system that has no device.
func Mount(t *testing.T, kind, on string, flags uintptr) {
	t.Helper()
	if err := unix.Mount("none", on, kind, flags, ""); err != nil {
		t.Fatalf("mounting %s on %s: %v", kind, on, err)
	}
}

// MakeMountsPrivate hides later mounts from other namespaces.
func MakeMountsPrivate(t *testing.T) { Mount(t, "", "/", unix.MS_REC|unix.MS_PRIVATE) }
