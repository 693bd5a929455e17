package hardware

import (
	"testing"
	"testing/fstest"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"muster.internal/api"
)

func TestLoadMeter(t *testing.T) {
	proc := fstest.MapFS{
		"loadavg": {Data: []byte("0.50 1.25 2.00 1/200 999\n")},
		"uptime":  {Data: []byte("3600.75 7000.00\n")},
		"meminfo": {Data: []byte("MemTotal:    4000 kB\nMemFree:  100 kB\nMemAvailable:   3000 kB\n")},
		"stat":    {Data: []byte("cpu  10 0 10 70 10 0 0 0 5 0\ncpu0 1\ncpu1 1\nintr 5\n")},
	}
	m := &LoadMeter{proc: proc}
	want := &api.Load{UptimeSeconds: 3600, Load1: 0.5, Load5: 1.25, Load15: 2, CPUs: 2, CPUPercent: 20, Memory: api.Usage{UsedBytes: 1000 << 10, TotalBytes: 4000 << 10}}
	if diff := cmp.Diff(want, m.read()); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	proc["stat"].Data = []byte("cpu  100 0 10 80 10 0 0 0 5 0\n")
	if got := m.read().CPUPercent; got != 90 {
		t.Errorf("CPU use since the last summary = %d%%, want 90%%", got)
	}
	proc["loadavg"].Data = []byte("NaN 0 0\n") // would make every poll unencodable
	if m.lastAt = (time.Time{}); m.Measure() != nil {
		t.Error("got a summary from an invalid load average")
	}
}

func TestFilesystemUsage(t *testing.T) {
	const mounts = `overlay / overlay rw 0 0
proc /proc proc rw 0 0
server:/ /mnt nfs4 rw 0 0
/dev/sda1 /my\040data ext4 rw,relatime 0 0
/dev/sda1 /bound ext4 rw,relatime 0 0
/dev/sdb1 /archive xfs ro 0 0
`
	got := filesystemUsage(mounts, func(path string, st *unix.Statfs_t) error {
		free, known := map[string]uint64{"/": 90, "/my data": 15}[path]
		if !known {
			t.Errorf("%s was inspected", path)
		}
		*st = unix.Statfs_t{Frsize: 10, Blocks: 100, Bfree: free, Bavail: free - 5}
		return nil
	})
	want := []api.FilesystemUsage{{Mount: "/my data", Usage: api.Usage{UsedBytes: 850, TotalBytes: 950}}, {Mount: "/", Usage: api.Usage{UsedBytes: 100, TotalBytes: 950}}}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
