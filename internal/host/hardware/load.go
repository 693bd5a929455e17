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
	// minLoadInterval keeps polls in quick succession from measuring only the agent.
	minLoadInterval = 5 * time.Second
	// maxLoadBytes keeps a poll within the control plane's limit of 4 KiB.
	maxLoadBytes = 2 << 10
)

// localFilesystems lists the types whose use is reported, besides that of the root.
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
		return nil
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

// read parses the files that proc(5) describes.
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
	_, loadErr := fmt.Sscan(text("loadavg"), &l.Load1, &l.Load5, &l.Load15)
	_, uptimeErr := fmt.Sscan(text("uptime"), &uptime)
	if loadErr != nil || uptimeErr != nil {
		return nil
	}
	busy, total, cpus := parseCPUTicks(text("stat"))
	if total > m.total && busy >= m.busy {
		l.CPUPercent = int(100 * (busy - m.busy) / (total - m.total))
	}
	m.busy, m.total, l.CPUs, l.UptimeSeconds = busy, total, cpus, int64(uptime)
	for l = l.Sanitized(); ; l.Filesystems = l.Filesystems[:len(l.Filesystems)-1] {
		encoded, err := json.Marshal(l)
		if err != nil {
			return nil
		}
		if len(encoded) <= maxLoadBytes {
			return &l
		}
	}
}

// parseCPUTicks returns the ticks that all CPUs have spent working and in total, and their number.
func parseCPUTicks(stat string) (busy, total uint64, cpus int) {
	const idle, iowait, steal = 4, 5, 8 // later columns are included in earlier ones
	for line := range strings.Lines(stat) {
		if !strings.HasPrefix(line, "cpu ") {
			if strings.HasPrefix(line, "cpu") {
				cpus++
			}
			continue
		}
		for i, field := range strings.Fields(line) {
			ticks, _ := strconv.ParseUint(field, 10, 64)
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
		if len(f) < 4 || !strings.HasPrefix(f[3], "rw") || f[1] != "/" && !slices.Contains(localFilesystems, f[2]) || seen[f[0]] || seen[f[1]] {
			continue
		}
		seen[f[0]], seen[f[1]] = true, true
		var st unix.Statfs_t
		if mount := unescape.Replace(f[1]); statfs(mount, &st) == nil && st.Blocks > 0 {
			used := int64(st.Blocks-st.Bfree) * int64(st.Frsize)
			all = append(all, api.FilesystemUsage{Mount: mount, Usage: api.Usage{UsedBytes: used, TotalBytes: used + int64(st.Bavail)*int64(st.Frsize)}})
		}
	}
	slices.SortStableFunc(all, func(a, b api.FilesystemUsage) int { return cmp.Compare(b.Percent(), a.Percent()) })
	return all
}
