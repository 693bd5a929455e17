package container

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/sys/atomicfile"
)

// podmanStopUnit is the transient unit that stops the agent's containers at shutdown. Podman has no
// daemon that would.
const podmanStopUnit = "muster-podman-stop.service"

// shutdownLimit is how long systemd waits for the containers. Each container's own timeout ends the wait sooner.
const shutdownLimit = resource.MaxStopTimeout + time.Minute

// A shutdown configures systemd so that containers get their stop timeouts when the machine shuts down.
// What it sets up lasts until then.
type shutdown struct {
	dir string // systemd's runtime directory
	run func(command ...string) error
}

func runSystemdTool(command ...string) error {
	out, err := tool.Run(command, engineTimeout, nil)
	return tool.WithOutput(err, out)
}

// PrepareShutdown makes sure that the next shutdown gives each container its stop timeout. It runs a
// program only once in each boot, and restarts nothing.
func (c *Driver) PrepareShutdown() error {
	e, err := c.findRuntime()
	if err != nil {
		return err
	}
	if !exists(filepath.Join(c.shutdown.dir, "system")) {
		return nil // the machine does not run systemd; see sd_booted(3)
	}
	prepare := c.shutdown.waitForDocker
	if e.isPodman {
		prepare = c.shutdown.stopPodman
	}
	if err := prepare(); err != nil {
		return fmt.Errorf("cannot make systemd wait for containers at shutdown: %w", err)
	}
	return nil
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// waitForDocker keeps systemd from killing dockerd, by default after 90 seconds, while that waits for its
// containers. The drop-in sorts first, so that an operator's own setting overrides it.
func (s shutdown) waitForDocker() error {
	dropIn := filepath.Join(s.dir, "system/docker.service.d/00-muster-stop-timeout.conf")
	if exists(dropIn) {
		return nil
	}
	text := fmt.Sprintf("# muster-host lets containers use their stop_timeout.\n[Service]\nTimeoutStopSec=%.0f\n", shutdownLimit.Seconds())
	if err := atomicfile.Ensure(dropIn, text, 0o644); err != nil {
		return err
	}
	if err := s.run("systemctl", "daemon-reload"); err != nil {
		return errors.Join(err, os.Remove(dropIn)) // so that the next apply tries again
	}
	return nil
}

// stopPodman starts a unit that does nothing until it is stopped. That happens after the agent has
// stopped, and while the network and the file systems are still there.
func (s shutdown) stopPodman() error {
	if exists(filepath.Join(s.dir, "transient", podmanStopUnit)) {
		return nil
	}
	stopAll := "podman ps --quiet --filter label=" + declaredLabel + " | xargs -r -n 1 -P 0 podman stop"
	return s.run("systemd-run", "--quiet", "--no-block", "--collect", "--remain-after-exit", "--unit="+podmanStopUnit,
		"--description=Stop the containers of muster-host at shutdown",
		"--property=After=network.target remote-fs.target podman-restart.service",
		"--property=Before=muster-host.service",
		fmt.Sprintf("--property=TimeoutStopSec=%.0f", shutdownLimit.Seconds()),
		"--property=ExecStop=/bin/sh -c '"+stopAll+"'",
		"true")
}
