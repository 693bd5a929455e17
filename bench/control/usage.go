//go:build linux

package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"muster.internal/bench/plane"
)

// A usage is the resource consumption of one musterd, or the sum for several.
type usage struct {
	cpu       time.Duration
	resident  int64 // current resident memory, in bytes
	peak      int64 // peak resident memory, in bytes
	databases int64 // size of the database files, in bytes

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

func readProcessUsage(pid int) (c usage, err error) {
	if c.cpu, _, err = readCPU(pid); err != nil {
		return c, err
	}
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return c, err
	}
	for line := range strings.Lines(string(status)) {
		name, value, _ := strings.Cut(line, ":")
		n, _ := strconv.ParseInt(strings.TrimSuffix(strings.TrimSpace(value), " kB"), 10, 64)
		switch name {
		case "VmRSS":
			c.resident = n << 10
		case "VmHWM":
			c.peak = n << 10
		}
	}
	if c.resident == 0 {
		return c, errors.New("the server has exited")
	}
	return c, nil
}

func readUsage(m *plane.Musterd) (usage, error) {
	c, err := readProcessUsage(m.Pid())
	if err != nil {
		return c, err
	}
	files, err := filepath.Glob(filepath.Join(m.Dir, "*.db*"))
	for _, f := range files {
		if i, err := os.Stat(f); err == nil {
			c.databases += i.Size()
		}
	}
	return c, err
}
