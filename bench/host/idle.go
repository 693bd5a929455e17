//go:build linux

package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/bench/measure"
	"muster.internal/bench/plane"
	"muster.internal/internal/sys/ctxtime"
)

// Limits for a connected, idle agent.
const (
	maxIdleMemory = 24e6 // proportional set size, in bytes
	maxWakeUps    = 1.0  // per second, apart from the periodic apply and inventory
)

// defaultIdle is long enough for one periodic apply and one inventory. The apply is due after 9 to 11
// minutes, and then waits for the end of a poll, which takes up to a minute.
const defaultIdle = 12 * time.Minute

// startupTimeout limits all the steps before and after the measurement, which include a download of the
// package lists.
const startupTimeout = 5 * time.Minute

// An idleUsage is the resource consumption of a connected, idle agent.
type idleUsage struct {
	pss     int64 // bytes
	costs   map[activity]cost
	watched time.Duration // how long the measurement lasted
}

// measureIdle enrolls an agent with a new musterd, applies a declaration, and measures
// the agent while it is idle.
func measureIdle(s settings, dir, program string) (usage idleUsage, err error) {
	ctx, stop := context.WithTimeout(context.Background(), s.idle+startupTimeout)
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
	nodes, err := api.All(ctx, m.Admin.Nodes, api.NodeFilter{})
	if err != nil {
		return usage, err
	}
	if len(nodes) != 1 {
		return usage, fmt.Errorf("%d nodes are enrolled", len(nodes))
	}
	node, file := nodes[0].ID, filepath.Join(dir, "idle")
	if err := declareOne(ctx, m, node, file, "before"); err != nil {
		return usage, err
	}
	if err := finishStartup(ctx, m, node, run.Process.Pid); err != nil {
		return usage, err
	}

	began := time.Now()
	samples, err := watchAgent(run.Process.Pid, state, began.Add(s.idle))
	if err != nil {
		return usage, err
	}
	usage.watched = time.Since(began)
	usage.costs = attribute(samples)
	pssKiB, err := readProcField(fmt.Sprintf("/proc/%d/smaps_rollup", run.Process.Pid), "Pss:")
	if err != nil {
		return usage, err
	}
	usage.pss = pssKiB * 1024

	// A disconnected agent is also quiet, so check that this agent still receives declarations.
	return usage, declareOne(ctx, m, node, file, "after")
}

// declareOne declares one file on a node and waits for its report.
func declareOne(ctx context.Context, m *plane.Musterd, node, path, content string) error {
	d := resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: path, Content: content}}}}
	declared, err := m.Admin.Declare(ctx, node, d)
	if err != nil {
		return err
	}
	return waitUntil(ctx, "the agent reports the declaration", 100*time.Millisecond, func() (bool, error) {
		r, err := m.Admin.NodeReport(ctx, node)
		return r.Report.Generation == declared.Generation, err
	})
}

// finishStartup waits until the agent has done the work that follows its start. The first download of the
// package lists would come at a random time within half an hour, and the next only a day later, so
// finishStartup requests it now.
func finishStartup(ctx context.Context, m *plane.Musterd, node string, pid int) error {
	if _, err := m.Admin.SendCommand(ctx, node, api.CommandReportNow); err != nil {
		return err
	}
	err := waitUntil(ctx, "the agent answers a request for a report", 100*time.Millisecond, func() (bool, error) {
		r, err := m.Admin.NodeReport(ctx, node)
		return r.Report.Trigger == resource.TriggerRequested, err
	})
	if err != nil {
		return err
	}
	err = waitUntil(ctx, "the agent reports its packages", time.Second, func() (bool, error) {
		software, err := m.Admin.NodeSoftware(ctx, node)
		return !software.ReportedAt.IsZero(), err
	})
	if err != nil {
		return err
	}
	// A tool, such as one that checks a disk, may still be running. An agent that never sleeps for a second
	// fails here, because it cannot meet the goal either.
	var previous cost
	return waitUntil(ctx, "the agent runs no tool and sleeps for a second", time.Second, func() (bool, error) {
		total, err := totalCost(pid)
		slept := total == previous
		previous = total
		return slept && !hasChildren(pid), err
	})
}

// waitUntil calls isDone at the given interval, until that returns true without an error, or ctx ends.
func waitUntil(ctx context.Context, what string, interval time.Duration, isDone func() (bool, error)) error {
	for {
		done, err := isDone()
		if err == nil && done {
			return nil
		}
		if stopped := ctxtime.Sleep(ctx, interval); stopped != nil {
			return fmt.Errorf("gave up waiting until %s: %w", what, cmp.Or(err, stopped))
		}
	}
}

// hasChildren reports whether a process has a child process.
func hasChildren(pid int) bool {
	all, _ := filepath.Glob("/proc/[0-9]*/status") // the pattern is valid
	return slices.ContainsFunc(all, func(status string) bool {
		parent, _ := readProcField(status, "PPid:") // the process may have exited
		return parent == int64(pid)
	})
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
func checkIdleGoals(out io.Writer, usage idleUsage, all *measure.Goals) {
	seconds, rest := usage.watched.Seconds(), usage.costs[resting]
	wakeUps := float64(rest.wakeUps) / seconds
	fmt.Fprintf(out, "connected and idle for %.0f s: %.1f MB of memory (PSS), %.2f wake-ups and %.3f ms of CPU per second\n",
		seconds, float64(usage.pss)/1e6, wakeUps, rest.cpu.Seconds()*1e3/seconds)
	var apart measure.Goals
	for _, a := range []activity{applying, takingInventory} {
		c, happened := usage.costs[a]
		if !happened {
			fmt.Fprintf(out, "apart from that, %s: none in this time\n", a)
			continue
		}
		fmt.Fprintf(out, "apart from that, %s: %d wake-ups and %.1f ms of CPU in all\n", a, c.wakeUps, c.cpu.Seconds()*1e3)
		apart.Add(float64(c.wakeUps), math.Inf(1), "Apart from that, %s: wake-ups in all", a)
	}
	all.Add(float64(usage.pss)/1e6, maxIdleMemory/1e6, "Connected and idle: MB")
	all.Add(wakeUps, maxWakeUps, "Idle for %.0f minutes: wake-ups per second", usage.watched.Minutes())
	*all = append(*all, apart...)
}
