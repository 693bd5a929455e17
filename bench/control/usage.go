//go:build linux

package main

import (
	"bytes"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
	_ "modernc.org/sqlite"
)

// A usage is the resource consumption of one musterd, or the sum for several.
type usage struct {
	cpu      time.Duration
	peak     int64 // peak resident memory, in bytes
	database int64 // size in bytes

	postgresCPU time.Duration
}

// readCPU returns the CPU time of a process, including its children that have exited, and
// its parent's ID.
func readCPU(pid int) (cpu time.Duration, parent int, err error) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, 0, err
	}
	// Skip the command's name, which may contain spaces. fields[0] is then field 3 in proc(5).
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	for _, f := range fields[11:15] { // utime, stime, cutime and cstime, in ticks of 10 ms
		n, err := strconv.ParseInt(f, 10, 64)
		if err != nil {
			return 0, 0, err
		}
		cpu += time.Duration(n) * 10 * time.Millisecond
	}
	parent, err = strconv.Atoi(fields[1])
	return cpu, parent, err
}

// readFamilyCPU returns the CPU time of a process and all of its children.
func readFamilyCPU(root int) (sum time.Duration) {
	all, _ := filepath.Glob("/proc/[0-9]*")
	for _, dir := range all {
		pid, _ := strconv.Atoi(filepath.Base(dir))
		cpu, parent, err := readCPU(pid)
		if err != nil {
			continue // the process may have exited since it was listed
		}
		if pid == root || parent == root {
			sum += cpu
		}
	}
	return sum
}

// readCPUClock returns the CPU time of a process more exactly than readCPU, without its children.
func readCPUClock(pid int) (time.Duration, error) {
	var t unix.Timespec
	clockID := int32(^pid<<3 | 2) // computed as clock_getcpuclockid(3) does
	err := unix.ClockGettime(clockID, &t)
	return time.Duration(t.Nano()), err
}

func readProcessUsage(pid int) (u usage, err error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return u, err
	}
	_, peak, _ := strings.Cut(string(status), "VmHWM:")
	if _, err := fmt.Sscan(peak, &u.peak); err != nil {
		return u, errors.New("the server has exited")
	}
	u.peak *= 1024 // the kernel reports KiB
	u.cpu, err = readCPUClock(pid)
	return u, err
}

// resetPeakMemory resets the kernel's record of a process's peak resident memory to the current
// amount. Writing 5 to clear_refs does that; see proc_pid_clear_refs(5).
func resetPeakMemory(pid int) error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0)
}

// readSQLiteSize returns the bytes of the pages that are in use in musterd's database in dir. The
// size of the files would hide a small change, because SQLite reuses free pages and its log.
func readSQLiteSize(dir string) (size int64, err error) {
	db, err := sql.Open("sqlite", "file:"+filepath.Join(dir, "muster.db")+"?mode=ro&_pragma=busy_timeout(60000)")
	if err != nil {
		return 0, err
	}
	defer db.Close()
	err = db.QueryRow(`SELECT (page_count - freelist_count) * page_size
		FROM pragma_page_count, pragma_freelist_count, pragma_page_size`).Scan(&size)
	return size, err
}
