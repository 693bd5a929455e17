package initrd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// slowBusQuiet is how long Settle waits after the last new device on a machine that has one of
	// the slowBuses. usb-storage alone waits one second before it scans.
	slowBusQuiet = 2 * time.Second
	// settleTimeout bounds the wait for devices, which a flapping device would otherwise prolong forever.
	settleTimeout = 30 * time.Second
)

// slowBuses lists the sysfs directories of buses that go on finding disks after their
// driver has loaded. On other buses, loading the module returns only after the scan for disks.
var slowBuses = []string{"bus/usb/devices", "class/mmc_host", "class/sas_host", "class/fc_host"}

// A DriverLoader loads the drivers for a machine's devices in an initrd, where no udev
// runs.
type DriverLoader struct {
	sys      fs.FS
	modprobe func(names []string)

	mu         sync.Mutex // held while loading
	tried      map[string]bool
	lastChange time.Time
}

// StartDriverLoader loads the drivers for the devices that are present, and the kernel modules named
// in the file at the given path (list). Until ctx is done, it also loads the drivers for devices that
// appear later. Failures are logged, since a machine can run without most drivers.
func StartDriverLoader(ctx context.Context, sys fs.FS, list string, logf func(string, ...any)) *DriverLoader {
	l := &DriverLoader{sys: sys, tried: map[string]bool{}, modprobe: func(names []string) {
		for _, failure := range modprobe(ctx, names) {
			logf("cannot load a kernel module: %s", failure)
		}
	}}
	events, err := listenForDevices() // before the first scan, so that no device is missed
	if err != nil {
		logf("devices that appear later will have no driver: %v", err)
	}
	l.loadPresent()
	if names, err := os.ReadFile(list); err == nil {
		l.modprobe(strings.Fields(string(names)))
	}
	if events != nil {
		context.AfterFunc(ctx, func() { events.Close() })
		go l.follow(events)
	}
	return l
}

// loadPresent loads the drivers for all devices. It repeats, because a controller's
// driver reveals the devices behind it.
func (l *DriverLoader) loadPresent() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.loadUntried(deviceAliases(l.sys)) {
	}
}

// loadUntried loads the drivers for the module aliases that it has not tried before, and reports
// whether there were any such aliases. The caller holds l.mu.
func (l *DriverLoader) loadUntried(aliases []string) bool {
	var untried []string
	for _, a := range aliases {
		if a != "" && !l.tried[a] {
			l.tried[a] = true
			untried = append(untried, a)
		}
	}
	if len(untried) > 0 {
		l.modprobe(untried)
	}
	l.lastChange = time.Now()
	return len(untried) > 0
}

// deviceAliases returns the module alias of every device on every bus. It reads uevent
// files, because some buses, such as MMC, have no modalias files.
func deviceAliases(sys fs.FS) (aliases []string) {
	buses, _ := fs.ReadDir(sys, "bus")
	for _, bus := range buses {
		if bus.Name() == "memory" { // one device per 128 MiB, and no drivers
			continue
		}
		dir := path.Join("bus", bus.Name(), "devices")
		devices, _ := fs.ReadDir(sys, dir)
		for _, d := range devices {
			uevent, _ := fs.ReadFile(sys, path.Join(dir, d.Name(), "uevent"))
			aliases = append(aliases, moduleAlias(uevent))
		}
	}
	return aliases
}

// moduleAlias returns the MODALIAS of a uevent file or message, or "".
func moduleAlias(uevent []byte) string {
	for field := range bytes.FieldsFuncSeq(uevent, func(r rune) bool { return r == '\n' || r == 0 }) {
		if alias, ok := bytes.CutPrefix(field, []byte("MODALIAS=")); ok {
			return string(alias)
		}
	}
	return ""
}

// listenForDevices returns a socket that receives the kernel's device events.
func listenForDevices() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_KOBJECT_UEVENT)
	if err != nil {
		return nil, fmt.Errorf("listening for device events: %w", err)
	}
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK, Groups: 1}); err != nil {
		unix.Close(fd)
		return nil, fmt.Errorf("listening for device events: %w", err)
	}
	return os.NewFile(uintptr(fd), "uevent"), nil
}

// follow loads drivers as devices appear, until reading fails. Each read returns one event.
func (l *DriverLoader) follow(events io.Reader) {
	buf := make([]byte, 8<<10)
	for {
		n, err := events.Read(buf)
		switch {
		case errors.Is(err, unix.ENOBUFS): // events were lost, so scan all devices again
			l.loadPresent()
		case err != nil:
			return
		case bytes.HasPrefix(buf[:n], []byte("add@/devices/")):
			l.mu.Lock()
			l.loadUntried([]string{moduleAlias(buf[:n])})
			l.mu.Unlock()
		}
	}
}

// Settle waits until disks have stopped appearing. A node that looked for its pool any
// earlier could find only a part of it, or none.
func (l *DriverLoader) Settle(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	pollUntil(ctx, func() bool {
		if !l.mu.TryLock() {
			return false // drivers are being loaded
		}
		defer l.mu.Unlock()
		return time.Since(l.lastChange) >= slowBusQuiet || !hasSlowBus(l.sys)
	})
}

func hasSlowBus(sys fs.FS) bool {
	for _, dir := range slowBuses {
		if entries, _ := fs.ReadDir(sys, dir); len(entries) > 0 {
			return true
		}
	}
	return false
}

// modprobe loads modules by name or alias, and returns its failures. It honors
// modprobe.blacklist= and module parameters on the kernel command line.
func modprobe(ctx context.Context, names []string) []string {
	out, err := exec.CommandContext(ctx, "modprobe", append([]string{"--all", "--use-blacklist", "--"}, names...)...).CombinedOutput()
	// A nonzero exit status is normal, because many aliases have no module. The output names real failures.
	exit, ok := errors.AsType[*exec.ExitError](err)
	hasExited := ok && exit.Exited()
	if err != nil && !hasExited {
		return []string{"modprobe: " + err.Error()}
	}
	return modprobeFailures(string(out))
}

// modprobeFailures picks the errors from modprobe's output. It is normal that a device
// has no module, and that a module finds none of its hardware.
func modprobeFailures(output string) (failures []string) {
	for line := range strings.Lines(output) {
		if _, failure, ok := strings.Cut(strings.TrimSpace(line), "ERROR: "); ok && !strings.HasSuffix(failure, ": No such device") {
			failures = append(failures, failure)
		}
	}
	return failures
}
