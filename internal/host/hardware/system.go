// Package hardware reads what a Linux machine consists of, from sysfs, SMBIOS and its drives: its
// identity, NICs, disks and their health, and its load. It never writes to a disk.
package hardware

import (
	"io/fs"
	"log/slog"
	"os"
	"sync/atomic"

	"muster.internal/api"
)

// A System is the local machine as its kernel presents it. Create one with Local. Tests
// substitute other file systems and roots.
type System struct {
	Log *slog.Logger
	// Sys and Proc are /sys and /proc; Dev is the path of /dev.
	Sys, Proc fs.FS
	Dev       string
	// Root is the directory under which the storage pool is mounted, as in Root/zones/var. It is
	// normally "/".
	Root string
	// Run is the directory for files that last until the next boot.
	Run string
	// UUID overrides the firmware's UUID. If it is empty, Facts sets it.
	UUID string
	// IsErasing, if set, reports whether a disk must not be read: a drive that is erasing itself
	// may answer only when it has finished.
	IsErasing func(api.Disk) bool

	settings atomic.Pointer[map[string]string] // the cached result of biosSettings
}

// Local returns the system that this program runs on.
func Local(log *slog.Logger) *System {
	return &System{
		Log: log, Sys: os.DirFS("/sys"), Proc: os.DirFS("/proc"),
		Dev: "/dev", Root: "/", Run: "/run/muster-host",
	}
}
