package hardware

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/tool"
)

// WatchDevices sends on the given channel whenever an entry appears in or leaves one of dirs, until ctx
// is done. It skips directories that cannot be watched, so the caller must poll as well.
func WatchDevices(ctx context.Context, changed chan<- struct{}, dirs ...string) {
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		return
	}
	for _, dir := range dirs {
		unix.InotifyAddWatch(fd, dir, unix.IN_CREATE|unix.IN_DELETE|unix.IN_MOVE)
	}
	events := os.NewFile(uintptr(fd), "inotify")
	context.AfterFunc(ctx, func() { events.Close() })
	go func() {
		for buffer := make([]byte, 4096); ; {
			if _, err := events.Read(buffer); err != nil {
				return
			}
			select {
			case changed <- struct{}{}:
			default:
			}
		}
	}()
}

// StorageState returns the attached disks, and a text that changes when one of them is added,
// removed, resized, updated or taken offline, or when the state of the ZFS pool changes. It
// opens no disk.
func (m *System) StorageState() (disks []api.Disk, state string) {
	disks, _ = ReadAllDisks(m.Sys, m.Proc, m.Dev) // the inventory reports the error
	var b strings.Builder
	for _, d := range disks {
		name := path.Base(d.Path)
		fmt.Fprintln(&b, deviceKey(d), d.Size, diskFirmware(m.Sys, name), ReadAttribute(m.Sys, path.Join("block", name, "device/state")))
	}
	return disks, b.String() + m.zfsState()
}

// CompletedRequests returns a text that changes whenever d completes a request, and reports whether any
// request is outstanding. The columns are those of the kernel's Documentation/block/stat.rst.
func CompletedRequests(sys fs.FS, d api.Disk) (completed string, isBusy bool) {
	const reads, writes, inFlight, discards, flushes = 0, 4, 8, 11, 15
	stat := strings.Fields(ReadAttribute(sys, path.Join("block", path.Base(d.Path), "stat")))
	if len(stat) <= flushes {
		return "", false
	}
	return strings.Join([]string{stat[reads], stat[writes], stat[discards], stat[flushes]}, " "), stat[inFlight] != "0"
}

// deviceKey identifies a disk for as long as it stays attached.
func deviceKey(d api.Disk) string { return d.Path + " " + d.PreciseIdentity() }

// zfsState returns the state of the node's ZFS pool, such as ONLINE or DEGRADED, or "" if no pool is
// imported. The state can change while all disks stay attached, because ZFS stops using a disk that has
// too many errors.
func (m *System) zfsState() string {
	if state, err := fs.ReadFile(m.Proc, path.Join("spl/kstat/zfs", api.PoolName, "state")); err == nil {
		return string(state)
	}
	// zfs-fuse has no file in /proc. If its socket exists, zpool can ask it.
	if _, err := os.Stat(path.Join(m.Root, "var/run/zfs/zfs_socket")); err != nil {
		return ""
	}
	state, _ := tool.Run([]string{"zpool", "list", "-H", "-o", "health", api.PoolName}, 10*time.Second, nil)
	return state
}
