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
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:])) // starts at field 3 of proc(5)
	for _, f := range fields[11:15] {                                         // user and system time, in ticks of 10 ms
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
		if cpu, parent, err := readCPU(pid); err == nil && (pid == root || parent == root) {
			sum += cpu
		}
	}
	return sum
}

// readCPUClock returns the CPU time of a process more exactly than readCPU, without its children.
func readCPUClock(pid int) (time.Duration, error) {
	var t unix.Timespec
	err := unix.ClockGettime(int32(^pid<<3|2), &t) // the ID that clock_getcpuclockid(3) returns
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
	u.peak <<= 10
	u.cpu, err = readCPUClock(pid)
	return u, err
}

// resetPeakMemory lowers the peak to the present resident memory; see proc_pid_clear_refs(5).
func resetPeakMemory(pid int) error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0)
}

// readSQLiteSize returns the size of the pages in use. The size of the files would hide a small
// change, because SQLite reuses free pages and its log.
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
