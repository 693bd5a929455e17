//go:build linux

package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"

	"muster.internal/internal/testbed"
)

// buildBase returns a cached Debian root that has the compared tools and apt's lists, and in which
// newPackages are downloaded but not installed. The first call needs the network.
func buildBase() (string, error) {
	download := `APT_CONFIG="$MMDEBSTRAP_APT_CONFIG" apt-get -qq -y --download-only install ` + strings.Join(newPackages, " ")
	// The agent refreshes apt's lists before its first installation. The rounds have no network, so apt would
	// pause for seven seconds between its attempts.
	const noRetries = `--aptopt=Acquire::Retries "0"`
	return testbed.DebianRoot("bookworm", "systemd,ca-certificates,cfengine3,puppet-agent,ansible-core,python3-apt", noRetries,
		"--dpkgopt=force-unsafe-io", "--skip=cleanup/apt", "--customize-hook="+download, `--customize-hook=chroot "$1" apt-cache gencaches`)
}

// These are the paths of muster-host and of this program inside a fresh root.
const (
	hostInRoot = "/opt/muster-host"
	selfInRoot = "/opt/bench-host"
)

// A freshRoot is the path of a writable copy of the base root.
type freshRoot string

// inFreshRoot calls measure with a new copy of the base root, so that no round profits from what an earlier
// one has changed, such as apt's marks. The workload's directory has the same path inside the root.
// The root is mounted only for the goroutine that runs measure.
func (w workload) inFreshRoot(measure func(freshRoot) error) error {
	layers, err := os.MkdirTemp("", "muster-bench-root")
	if err != nil {
		return err
	}
	defer os.RemoveAll(layers)
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so that the thread and its mounts end with the goroutine
		root, err := w.mountRoot(layers)
		if err != nil {
			result <- fmt.Errorf("cannot mount a fresh root: %w", err)
			return
		}
		result <- measure(root)
	}()
	return <-result
}

// mountRoot gives this thread its own mounts and an empty network, and mounts an overlay of the base root.
// The overlay's files are in the directory layers.
func (w workload) mountRoot(layers string) (freshRoot, error) {
	if err := syscall.Unshare(syscall.CLONE_NEWNS | syscall.CLONE_NEWNET); err != nil {
		return "", err
	}
	root := filepath.Join(layers, "root")
	const script = `mount --make-rprivate /
		mkdir upper scratch root
		mount -t overlay overlay -o "lowerdir=$1,upperdir=upper,workdir=scratch" root
		mount -t proc proc root/proc
		mount -t tmpfs tmpfs root/run
		mkdir -p "root$2"
		mount --bind "$2" "root$2"
		touch root/opt/muster-host root/opt/bench-host
		mount --bind "$3" root/opt/muster-host
		mount --bind "$4" root/opt/bench-host`
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	cmd := exec.Command("sh", "-ec", script, "sh", w.base, w.dir, w.host, self)
	cmd.Dir = layers
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("%w: %s", err, out)
	}
	return freshRoot(root), nil
}

// command returns a command that runs inside the root.
func (r freshRoot) command(args ...string) *exec.Cmd {
	return &exec.Cmd{
		Path:        "/usr/bin/env", // it searches the root's PATH
		Args:        append([]string{"env"}, args...),
		Env:         []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "LANG=C.UTF-8", "DEBIAN_FRONTEND=noninteractive"},
		Dir:         "/",
		SysProcAttr: &syscall.SysProcAttr{Chroot: string(r)},
	}
}
