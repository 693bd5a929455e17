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

// InNamespaces reruns the test in a child process with new namespaces, which flags selects as for
// clone(2). In the child, it calls the function before and returns true. In the parent, it waits for the
// child, calls the function leave to clean up, fails or skips the test if the child did, and returns false.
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
	switch output := string(out); {
	case err != nil:
		t.Errorf("%v\n%s", err, out)
	case strings.Contains(output, "--- SKIP: "+t.Name()+" "):
		t.Skipf("%s", out)
	case !strings.Contains(output, "--- PASS: "+t.Name()):
		t.Errorf("the test did not run in the new namespaces:\n%s", out)
	case strings.Contains(output, "--- SKIP: "):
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
