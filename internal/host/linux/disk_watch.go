package linux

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
)

// WatchDevices signals changed whenever an entry appears in or leaves one of dirs, until ctx is
// done. It skips directories that cannot be watched, so the caller must poll as well.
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
func (m *Machine) StorageState() (disks []api.Disk, state string) {
	disks, _ = ReadDisks(m.Sys, m.Proc, m.Dev) // the inventory reports the error
	var b strings.Builder
	for _, d := range disks {
		name := path.Base(d.Path)
		fmt.Fprintln(&b, deviceKey(d), d.Size, diskFirmware(m.Sys, name), readAttribute(m.Sys, path.Join("block", name, "device/state")))
	}
	return disks, b.String() + m.zfsState()
}

// deviceKey identifies a disk for as long as it stays attached.
func deviceKey(d api.Disk) string { return d.Path + " " + d.PreciseIdentity() }

// zfsState returns a word such as ONLINE or DEGRADED, or "" if no pool is imported. ZFS gives
// up on a disk that is still attached if it has too many errors.
func (m *Machine) zfsState() string {
	if state, err := fs.ReadFile(m.Proc, path.Join("spl/kstat/zfs", api.PoolName, "state")); err == nil {
		return string(state)
	}
	if _, err := os.Stat(path.Join(m.Root, "var/run/zfs/zfs_socket")); err != nil { // of zfs-fuse
		return ""
	}
	state, _ := runBounded([]string{"zpool", "list", "-H", "-o", "health", api.PoolName}, 10*time.Second, nil)
	return state
}

// A ContentCache holds the contents of hard disks by deviceKey, so that an inventory need not
// wake a disk that nothing has written to since the last one.
type ContentCache map[string]cachedContents

type cachedContents struct {
	written  string // sectors written and discarded before the contents were read
	contents []api.Content
}

func (c ContentCache) read(sys fs.FS, d api.Disk) ([]api.Content, error) {
	dir := path.Join("block", path.Base(d.Path))
	stat := strings.Fields(readAttribute(sys, path.Join(dir, "stat")))
	if d.SSD || d.Remote || len(stat) < 14 || readAttribute(sys, path.Join(dir, "queue/iostats")) != "1" {
		return readContents(d.Path, d.Size)
	}
	written := stat[6] + " " + stat[13]
	if last := c[deviceKey(d)]; last.written == written {
		return last.contents, nil
	}
	contents, err := readContents(d.Path, d.Size)
	if err == nil {
		c[deviceKey(d)] = cachedContents{written, contents}
	}
	return contents, err
}
