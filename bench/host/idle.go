//go:build linux

package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/bench/measure"
	"muster.internal/bench/plane"
)

// Limits for a connected, idle agent.
const (
	maxIdleMemory = 20e6 // proportional set size, in bytes
	maxWakeUps    = 1.0  // per second
)

// settleTime is how long the agent gets after its first report to finish its work and release memory.
const settleTime = 15 * time.Second

// An idleUsage is the resource consumption of a connected, idle agent.
type idleUsage struct {
	pss     int64   // bytes
	wakeUps float64 // per second
	cpu     time.Duration
	watched time.Duration // how long the measurement lasted
}

// measureIdle enrolls an agent with a new musterd, applies a declaration, and measures
// the agent while it is idle.
func measureIdle(s settings, dir, program string) (usage idleUsage, err error) {
	ctx, stop := context.WithTimeout(context.Background(), s.idle+2*time.Minute)
	defer stop()
	m, err := plane.Start(ctx, s.musterd)
	if err != nil {
		return usage, err
	}
	defer m.Close()
	issued, err := m.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
	if err != nil {
		return usage, err
	}
	state := filepath.Join(dir, "idle-state")
	enroll := exec.CommandContext(ctx, program, "enroll", "--token", "-", "--state", state,
		"--uuid", "6d757374-6572-4265-8e63-680000000001")
	enroll.Stdin = strings.NewReader(issued.Token)
	if out, err := enroll.CombinedOutput(); err != nil {
		return usage, fmt.Errorf("cannot enroll: %w: %s", err, out)
	}

	run := exec.CommandContext(ctx, program, "run", "--state", state)
	run.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	var output bytes.Buffer
	run.Stdout, run.Stderr = &output, &output
	if err := run.Start(); err != nil {
		return usage, err
	}
	defer func() {
		run.Process.Signal(syscall.SIGTERM)
		run.Wait()
		if err != nil {
			err = fmt.Errorf("%w; agent output: %.2000s", err, &output)
		}
	}()
	file := filepath.Join(dir, "idle")
	if err := declareOne(ctx, m, file, "before"); err != nil {
		return usage, err
	}
	time.Sleep(settleTime)

	before, err := contextSwitches(run.Process.Pid)
	if err != nil {
		return usage, err
	}
	used := measure.CPU(run.Process.Pid)
	began := time.Now()
	time.Sleep(s.idle)
	usage.watched = time.Since(began)
	after, err := contextSwitches(run.Process.Pid)
	if err != nil {
		return usage, fmt.Errorf("the agent has exited: %w", err)
	}
	usage.cpu = measure.CPU(run.Process.Pid) - used
	usage.wakeUps = float64(after-before) / usage.watched.Seconds()
	pssKiB, err := readProcField(fmt.Sprintf("/proc/%d/smaps_rollup", run.Process.Pid), "Pss:")
	if err != nil {
		return usage, err
	}
	usage.pss = pssKiB * 1024

	// A disconnected agent is also quiet, so check that this agent still receives declarations.
	return usage, declareOne(ctx, m, file, "after")
}

// declareOne declares one file on the only node and waits for its report.
func declareOne(ctx context.Context, m *plane.Musterd, path, content string) error {
	nodes, err := api.All(ctx, m.Admin.Nodes, api.NodeFilter{})
	if err != nil {
		return err
	}
	if len(nodes) != 1 {
		return fmt.Errorf("%d nodes are enrolled", len(nodes))
	}
	d := resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: path, Content: content}}}}
	declared, err := m.Admin.Declare(ctx, nodes[0].ID, d)
	if err != nil {
		return err
	}
	for {
		r, err := m.Admin.NodeReport(ctx, nodes[0].ID)
		if err == nil && r.Report.Generation == declared.Generation {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the agent did not report the declaration: %w", err)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// contextSwitches returns the total context switches of a process's threads. Each
// wake-up causes one.
func contextSwitches(pid int) (n int64, err error) {
	tasks, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
	for _, t := range tasks {
		for _, kind := range []string{"voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"} {
			k, err := readProcField(t, kind)
			if err != nil {
				return 0, err
			}
			n += k
		}
	}
	return n, err
}

// readProcField returns the number that follows name at the start of a line in file.
func readProcField(file, name string) (int64, error) {
	f, err := os.Open(file)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	for lines := bufio.NewScanner(f); lines.Scan(); {
		if fields := strings.Fields(lines.Text()); len(fields) > 1 && fields[0] == name {
			return strconv.ParseInt(fields[1], 10, 64)
		}
	}
	return 0, fmt.Errorf("%s has no %s", file, name)
}

// checkIdleGoals prints the measurements and checks them against the limits.
func checkIdleGoals(out io.Writer, usage idleUsage, v *verdict) {
	fmt.Fprintf(out, "connected and idle for %.0f s: %.1f MB of memory (PSS), %.2f wake-ups and %.2f ms of CPU per second\n",
		usage.watched.Seconds(), float64(usage.pss)/1e6, usage.wakeUps, usage.cpu.Seconds()*1e3/usage.watched.Seconds())
	v.record(usage.pss <= maxIdleMemory, "connected and idle: %.1f MB, at most %.0f", float64(usage.pss)/1e6, maxIdleMemory/1e6)
	v.record(usage.wakeUps <= maxWakeUps, "connected and idle: %.2f wake-ups per second, at most %g", usage.wakeUps, maxWakeUps)
}
