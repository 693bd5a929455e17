package hardware

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
)

const (
	// loadTimeout keeps a hung file system from delaying the agent's poll.
	loadTimeout = 250 * time.Millisecond
	// minLoadInterval is the least time between two measurements. Over a shorter time, the CPU use would
	// mostly show the agent's own work.
	minLoadInterval = 5 * time.Second
	// maxLoadBytes limits the JSON size of a measurement, so that the poll that carries it stays within the
	// control plane's limit of 4 KiB.
	maxLoadBytes = 2 << 10
)

// localFilesystems lists the types of file system whose usage is reported. The root file system is
// reported whatever its type.
var localFilesystems = []string{"btrfs", "ext2", "ext3", "ext4", "f2fs", "vfat", "xfs", "zfs"}

// A LoadMeter measures the machine's load. The zero value is ready for concurrent use.
type LoadMeter struct {
	proc fs.FS // nil means /proc

	mu          sync.Mutex // held during a measurement
	last        *api.Load
	lastAt      time.Time
	busy, total uint64 // CPU ticks at lastAt
}

// Measure returns the current load, or nil if it cannot be read promptly.
func (m *LoadMeter) Measure() *api.Load {
	if !m.mu.TryLock() {
		return nil // an earlier measurement is still running, perhaps on a hung file system
	}
	result := make(chan *api.Load, 1)
	go func() {
		if time.Since(m.lastAt) >= minLoadInterval {
			m.last, m.lastAt = m.read(), time.Now()
		}
		load := m.last
		m.mu.Unlock()
		result <- load
	}()
	select {
	case load := <-result:
		return load
	case <-time.After(loadTimeout):
		return nil
	}
}

// read measures the load from the files in /proc, or returns nil if they cannot be parsed. The CPU use is
// the average since the previous call.
func (m *LoadMeter) read() *api.Load {
	proc := m.proc
	if proc == nil {
		proc = os.DirFS("/proc")
	}
	text := func(name string) string {
		b, _ := fs.ReadFile(proc, name)
		return string(b)
	}
	l := api.Load{Memory: parseMemory(text("meminfo")), Filesystems: filesystemUsage(text("self/mounts"), unix.Statfs)}
	var uptime float64
	if _, err := fmt.Sscan(text("loadavg"), &l.Load1, &l.Load5, &l.Load15); err != nil {
		return nil
	}
	if _, err := fmt.Sscan(text("uptime"), &uptime); err != nil {
		return nil
	}
	busy, total, cpus := parseCPUTicks(text("stat"))
	if total > m.total && busy >= m.busy {
		l.CPUPercent = int(100 * (busy - m.busy) / (total - m.total))
	}
	m.busy, m.total = busy, total
	l.CPUs = cpus
	l.UptimeSeconds = int64(uptime)
	l = l.Sanitized()

	// Drop the least full file systems until the load fits in a poll.
	for {
		encoded, err := json.Marshal(l)
		if err != nil {
			return nil
		}
		if len(encoded) <= maxLoadBytes {
			return &l
		}
		l.Filesystems = l.Filesystems[:len(l.Filesystems)-1]
	}
}

// parseCPUTicks parses /proc/stat. It returns the busy and total ticks of all CPUs together, and the
// number of CPUs.
func parseCPUTicks(stat string) (busy, total uint64, cpus int) {
	// These are column numbers. The guest time, which follows steal, is already counted in earlier columns.
	const idle, iowait, steal = 4, 5, 8
	for line := range strings.Lines(stat) {
		if !strings.HasPrefix(line, "cpu ") {
			if strings.HasPrefix(line, "cpu") {
				cpus++
			}
			continue
		}
		for i, field := range strings.Fields(line) {
			ticks, _ := strconv.ParseUint(field, 10, 64) // the label "cpu" in column 0 counts as 0
			if i <= steal {
				total += ticks
			}
			if i <= steal && i != idle && i != iowait {
				busy += ticks
			}
		}
	}
	return busy, total, cpus
}

// ReadMemory returns the machine's total and available memory in bytes, or zeros if it cannot be read.
func ReadMemory(proc fs.FS) (total, available int64) {
	meminfo, _ := fs.ReadFile(proc, "meminfo")
	u := parseMemory(string(meminfo))
	return u.TotalBytes, u.TotalBytes - u.UsedBytes
}

func parseMemory(meminfo string) api.Usage {
	size := func(name string) (kB int64) {
		_, rest, _ := strings.Cut(meminfo, name+":")
		fmt.Sscan(rest, &kB)
		return kB << 10
	}
	return api.Usage{UsedBytes: size("MemTotal") - size("MemAvailable"), TotalBytes: size("MemTotal")}
}

// filesystemUsage returns the use of each writable local file system, fullest first. As
// in df, space reserved for root is not part of the total.
func filesystemUsage(mounts string, statfs func(string, *unix.Statfs_t) error) (all []api.FilesystemUsage) {
	unescape := strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`)
	seen := map[string]bool{} // devices and mount points
	for line := range strings.Lines(mounts) {
		f := strings.Fields(line)
		if len(f) < 4 {
			continue
		}
		device, point, kind, options := f[0], f[1], f[2], f[3]
		isLocal := point == "/" || slices.Contains(localFilesystems, kind)
		if !isLocal || !strings.HasPrefix(options, "rw") {
			continue
		}
		if seen[device] || seen[point] {
			continue
		}
		seen[device], seen[point] = true, true
		var st unix.Statfs_t
		if mount := unescape.Replace(point); statfs(mount, &st) == nil && st.Blocks > 0 {
			used := int64(st.Blocks-st.Bfree) * int64(st.Frsize)
			all = append(all, api.FilesystemUsage{Mount: mount, Usage: api.Usage{UsedBytes: used, TotalBytes: used + int64(st.Bavail)*int64(st.Frsize)}})
		}
	}
	slices.SortStableFunc(all, func(a, b api.FilesystemUsage) int { return cmp.Compare(b.Percent(), a.Percent()) })
	return all
}
