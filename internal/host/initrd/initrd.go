// Package initrd does the work of PID 1 in a boot image: it loads drivers, brings up the boot
// network, and starts either the node's root file system or the rescue shells.
package initrd

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/tool"
)

// PrepareInitrd does the early work of PID 1 in an initrd: it mounts the kernel's file
// systems and opens the console.
func PrepareInitrd() error {
	os.Setenv("PATH", tool.Path)
	unix.Umask(0o022)
	for _, m := range []struct {
		kind, on string
		flags    uintptr
		data     string
	}{
		{"proc", "/proc", unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC, ""},
		{"sysfs", "/sys", unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC, ""},
		{"devtmpfs", "/dev", unix.MS_NOSUID, "mode=0755"},
		{"tmpfs", "/run", unix.MS_NOSUID | unix.MS_NODEV, "mode=0755"},
		{"tmpfs", "/tmp", unix.MS_NOSUID | unix.MS_NODEV, "mode=1777"},
	} {
		if err := os.MkdirAll(m.on, 0o755); err != nil {
			return err
		}
		if err := unix.Mount(m.kind, m.on, m.kind, m.flags, m.data); err != nil && !errors.Is(err, unix.EBUSY) {
			return fmt.Errorf("mounting %s: %w", m.on, err)
		}
	}
	// The error is ignored, because a machine that boots by BIOS has no EFI variables. The kernel loads
	// the efivarfs module on demand.
	unix.Mount("efivarfs", "/sys/firmware/efi/efivars", "efivarfs", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, "")
	return openConsole()
}

// openConsole connects standard input, output and error to /dev/console. The kernel may
// have started this process without them.
func openConsole() error {
	fd, err := unix.Open("/dev/console", unix.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		return nil // carry on without a console
	}
	for i := range 3 {
		if err := unix.Dup3(fd, i, 0); err != nil && fd != i {
			return err
		}
	}
	if fd > 2 {
		unix.Close(fd)
	}
	return nil
}

// WriteHostID writes /etc/hostid, with which ZFS marks the pools that this machine uses. The ID is
// derived from the machine's UUID, so it is unique and the same on every boot.
func WriteHostID(uuid string) error {
	sum := sha256.Sum256([]byte("muster hostid\n" + uuid))
	sum[0] |= 1 // avoid the value zero, which means no host ID
	return os.WriteFile("/etc/hostid", sum[:4], 0o644)
}

// Supervise is the main loop of PID 1. It restarts a program whenever it exits, and
// reaps orphans. It returns when the program exits with doneStatus, which means that
// its work in the initrd is finished.
func Supervise(argv []string, doneStatus int, logf func(string)) error {
	start := func() (int, error) {
		return syscall.ForkExec(argv[0], argv, &syscall.ProcAttr{Env: os.Environ(), Files: []uintptr{0, 1, 2}})
	}
	for {
		began := time.Now()
		child, err := start()
		if err != nil {
			return fmt.Errorf("starting %s: %w", argv[0], err)
		}
		status, err := reapUntil(child)
		if err != nil {
			return err
		}
		if status.Exited() && status.ExitStatus() == doneStatus {
			return nil
		}
		logf(fmt.Sprintf("the agent exited (%s); restarting it", describeExit(status)))
		if time.Since(began) < 5*time.Second {
			time.Sleep(5 * time.Second) // avoid a tight restart loop
		}
	}
}

// reapUntil reaps orphans until child exits, and returns its status.
func reapUntil(child int) (syscall.WaitStatus, error) {
	for {
		var ws syscall.WaitStatus
		pid, err := syscall.Wait4(-1, &ws, 0, nil)
		switch {
		case err == syscall.EINTR:
		case err != nil:
			return ws, err
		case pid == child:
			return ws, nil
		}
	}
}

func describeExit(ws syscall.WaitStatus) string {
	if ws.Signaled() {
		return ws.Signal().String()
	}
	return fmt.Sprintf("exit status %d", ws.ExitStatus())
}
