package linux

import (
	"errors"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/tool"
	"muster.internal/internal/sys/stall"
)

// Restart reboots the machine through systemd, or directly if muster-host is PID 1.
func (m *Machine) Restart() error {
	switch m.Profile().ServiceManager {
	case "systemd":
		_, err := tool.Output(m.Log, "systemctl", "reboot")
		return err
	case "muster-host":
		return Reboot()
	}
	return errors.New("PID 1 is neither systemd nor muster-host")
}

// PowerOff starts an orderly shutdown.
func (m *Machine) PowerOff() error {
	if m.Profile().ServiceManager != "systemd" {
		return errors.New("cannot power off: PID 1 is not systemd")
	}
	_, err := tool.Output(m.Log, "systemctl", "poweroff")
	return err
}

// Reboot syncs the file systems and reboots the machine.
func Reboot() error {
	syncBeforeShutdown()
	return unix.Reboot(unix.LINUX_REBOOT_CMD_RESTART)
}

// PowerOff syncs the file systems and powers off the machine.
func PowerOff() error {
	syncBeforeShutdown()
	return unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF)
}

// syncTimeout is how long a shutdown waits for the disks. It allows for a large cache on a slow disk.
const syncTimeout = 5 * time.Minute

// syncBeforeShutdown syncs the file systems. It gives up on a disk that hangs, which only the shutdown may cure.
func syncBeforeShutdown() { _ = stall.Do(syncTimeout, "a disk with unwritten data", unix.Sync) }
