package files

import (
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/hosttest"
)

func TestReplacingMountPointIsExplained(t *testing.T) {
	if !hosttest.InNamespaces(t, syscall.CLONE_NEWNS, func() {}, func() {}) {
		return
	}
	path := t.TempDir()
	hosttest.Sh(t, "mount --make-rprivate /; cd "+path+"; touch source hosts; mount --bind source hosts")
	defer unix.Unmount(path+"/hosts", 0)
	dir, err := unix.Open(path, unix.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(dir)
	err = New(t.TempDir(), nil, nil).replaceAtomically(dir, "hosts", path+"/hosts", true, func(temp string) error {
		return unix.Mknodat(dir, temp, unix.S_IFREG|0o644, 0)
	})
	if err == nil || !strings.Contains(err.Error(), "it is a mount point") {
		t.Error(err)
	}
}
