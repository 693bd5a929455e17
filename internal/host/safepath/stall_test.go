package safepath

import (
	"fmt"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

// A file system never answers. Each access to it must fail after a timeout and name the mount, and only one probe may
// stay blocked, however many paths are tried. Access works again once the file system answers.
func TestStalledFileSystem(t *testing.T) {
	if !hosttest.InNamespaces(t, unix.CLONE_NEWNS, func() { hosttest.MakeMountsPrivate(t) }, func() {}) {
		return
	}
	// Nothing reads this device, so every request to the file system blocks until the device is closed.
	device, err := unix.Open("/dev/fuse", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		t.Skip("FUSE is not available: ", err)
	}
	share, link := t.TempDir(), t.TempDir()+"/link"
	if err := os.Symlink(share, link); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("none", share, "fuse", 0, fmt.Sprintf("fd=%d,rootmode=40000,user_id=0,group_id=0", device)); err != nil {
		t.Fatal(err)
	}
	defer unix.Unmount(share, unix.MNT_DETACH)

	// Three paths time out, and share one blocked probe.
	patient := probeTimeout
	probeTimeout = 50 * time.Millisecond
	for _, p := range []string{share + "/a", share + "/b", share + "/b/c"} {
		_, _, err := OpenParent(p)
		expect.Error(t, "OpenParent of "+p, err, "at "+share+" has not answered")
		ResolveParents(p)
	}
	stacks := make([]byte, 1<<20)
	blocked := strings.Count(string(stacks[:runtime.Stack(stacks, true)]), "safepath.probe(")
	if blocked != 1 {
		t.Errorf("%d probes are blocked, want 1", blocked)
	}

	// The error names the mount point, or the link that leads to it.
	for p, stalled := range map[string]string{share: share, link + "/a": link} {
		expect.Error(t, "CheckResponds of "+p, CheckResponds(p), "at "+stalled+" has not answered")
	}
	probeTimeout = patient
	expect.NoError(t, "CheckResponds of the link itself, which is not on the stalled file system", CheckResponds(link))

	unix.Close(device)
	testbed.WaitFor(t, "the file system to answer", func() bool { return CheckResponds(share+"/a") == nil })
}
