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

// A usage is the resource consumption of the musterd process.
type usage struct {
	cpu       time.Duration
	resident  int64 // current resident memory, in bytes
	peak      int64 // peak resident memory, in bytes
	databases int64 // size of the database files, in bytes
}

func readUsage(m *plane.Musterd) (c usage, err error) {
	proc := fmt.Sprintf("/proc/%d/", m.Pid())
	stat, err := os.ReadFile(proc + "stat")
	if err != nil {
		return c, err
	}
	fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:]) // starts at field 3 of proc(5)
	for _, f := range fields[11:13] {                               // user and system time, in ticks of 10 ms
		n, err := strconv.ParseInt(string(f), 10, 64)
		if err != nil {
			return c, err
		}
		c.cpu += time.Duration(n) * 10 * time.Millisecond
	}
	status, err := os.ReadFile(proc + "status")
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
		return c, errors.New("musterd has exited")
	}
	files, err := filepath.Glob(filepath.Join(m.Dir, "*.db*"))
	for _, f := range files {
		if i, err := os.Stat(f); err == nil {
			c.databases += i.Size()
		}
	}
	return c, err
}
