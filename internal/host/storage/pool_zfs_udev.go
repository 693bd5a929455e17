package storage

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"time"
)

// withUdev runs f while a udev daemon is running. OpenZFS partitions each disk that it is
// given, and fails unless udev acknowledges the partitions. An initrd runs no udev
// otherwise.
func (m *PoolManager) withUdev(f func() error) error {
	ping := func() error {
		_, err := m.run("udevadm", "control", "--ping")
		return err
	}
	if ping() == nil {
		return f()
	}
	daemon := exec.Command("/lib/systemd/systemd-udevd", "--resolve-names=never")
	if err := daemon.Start(); err != nil {
		return fmt.Errorf("starting udev, which OpenZFS needs: %w", err)
	}
	defer func() {
		daemon.Process.Signal(syscall.SIGTERM)
		daemon.Wait()
		os.RemoveAll("/run/udev")
	}()
	for end := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
		err := ping()
		if err == nil {
			return f()
		}
		if time.Now().After(end) {
			return errors.Join(errors.New("udev, which OpenZFS needs, is not responding"), err)
		}
	}
}
