package burnjob

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/toolout"
	"muster.internal/internal/host/tool"
)

const (
	// memoryPercent of the available memory is tested. The rest is for the agent and whatever else still runs.
	memoryPercent = 85
	fioMemory     = 48 << 20 // bytes left free for each disk's fio process
	minMemory     = 16 << 20
	// grace is how much longer than the requested test duration a tool may run. It is long because filling
	// terabytes of memory takes minutes.
	grace = 30 * time.Minute
	// killWait is how long a killed tool gets to exit. A tool that is blocked on a dead disk never exits.
	killWait = 20 * time.Second
)

// Tools implements Machine with stressapptest and fio.
type Tools struct {
	// Load, unless it is nil, provides a root file system in which the tools run.
	Load  func(ctx context.Context) (root string, unload func(), err error)
	Disks func() ([]api.Disk, error)
	// Memory returns the machine's total and available memory, in bytes.
	Memory func() (total, available int64)

	root    string
	disks   int
	started func(pid int) // for tests
}

// Prepare implements Machine.
func (t *Tools) Prepare(ctx context.Context) (disks []api.Disk, release func(), err error) {
	if disks, err = t.Disks(); err != nil {
		return nil, nil, fmt.Errorf("cannot list the disks: %w", err)
	}
	t.disks = len(disks)
	if t.Load == nil {
		return disks, func() {}, nil
	}
	t.root, release, err = t.Load(ctx)
	return disks, release, err
}

var (
	memoryError     = regexp.MustCompile(`Hardware Error: .*|Stats: Found [1-9]\d* hardware incidents`)
	progressLine    = regexp.MustCompile(`(?m)^(\S+ )?(Log|Stats): .*`)
	memoryCompleted = regexp.MustCompile(`Stats: Completed: \S+ in (\d+\.\d+)s`)
	memorySpeed     = regexp.MustCompile(`Stats: Memory Copy: \S+ at (\d+\.\d+)MB/s`)
)

// TestMemory implements Machine.
func (t *Tools) TestMemory(ctx context.Context, duration time.Duration) api.BurnInCheck {
	total, available := t.Memory()
	c := api.BurnInCheck{Kind: api.Count(runtime.NumCPU(), "CPU"), Size: total, State: api.BurnInIncomplete}
	testable := (available - int64(t.disks)*fioMemory) / 100 * memoryPercent
	c.Bytes = testable >> 20 << 20 // stressapptest takes whole MiB
	if c.Bytes < minMemory {
		c.Problem = fmt.Sprintf("only %d MiB of memory are available", available>>20)
		return c
	}
	// stressapptest counts whole seconds and can stop up to a second early, so it gets an extra second.
	// With these arguments it touches no disk.
	out, err := t.run(ctx, duration, "stressapptest", "-M", fmt.Sprint(c.Bytes>>20),
		"-s", fmt.Sprint(int(duration.Seconds())+1), "-W", "--max_errors", "1")
	switch fault := memoryError.FindString(out); {
	case fault != "":
		c.State, c.Problem = api.BurnInFailed, strings.TrimPrefix(strings.TrimPrefix(fault, "Hardware Error: "), "Stats: ")
	case strings.Contains(out, "User exiting early"): // after a signal, the tool reports a pass and exits with 0
		c.Problem = "stressapptest was stopped by a signal"
	case err != nil:
		c.Problem = failure(err, out)
	case !strings.Contains(out, "Status: PASS"):
		c.Problem = failure(errors.New("stressapptest reported no result"), out)
	default:
		c.State = api.BurnInPassed
		c.Seconds = number(memoryCompleted, out)
		c.Speed = int64(number(memorySpeed, out) * (1 << 20))
	}
	return c
}

// number returns the number that the first group of pattern matches in text, or 0 if there is no match.
// The result is capped at 2^32.
func number(pattern *regexp.Regexp, text string) (n float64) {
	if m := pattern.FindStringSubmatch(text); m != nil {
		n, _ = strconv.ParseFloat(m[1], 64)
	}
	return min(n, 1<<32)
}

// TestDisk implements Machine.
func (t *Tools) TestDisk(ctx context.Context, d api.Disk, duration time.Duration) api.BurnInCheck {
	// Without allow_file_create=0, fio would create a missing device as a file, even to read it. With an
	// asynchronous engine, it would not notice a dead drive whose size has dropped to zero.
	out, err := t.run(ctx, duration, "fio", "--readonly", "--allow_file_create=0", "--output-format=json", "--eta=never",
		"--name=burn-in", "--filename="+strings.ReplaceAll(d.Path, ":", `\:`), "--rw=read", "--direct=1", "--invalidate=0",
		"--ioengine=psync", "--bs=4M", "--thread", "--time_based", fmt.Sprintf("--runtime=%d", int(duration.Seconds())))
	return parseFio(out, err)
}

// parseFio turns fio's output and its exit error into a check. fio prints any messages before the JSON result.
func parseFio(out string, exit error) api.BurnInCheck {
	var result struct {
		Jobs []struct {
			Error syscall.Errno `json:"error"`
			Read  struct {
				Bytes        int64 `json:"io_bytes"`
				Speed        int64 `json:"bw_bytes"`
				Milliseconds int64 `json:"runtime"`
			} `json:"read"`
		} `json:"jobs"`
	}
	c := api.BurnInCheck{State: api.BurnInIncomplete}
	// The JSON begins at the first line that starts with "{". Cut removes that brace, so it is put back below.
	messages, document, _ := strings.Cut("\n"+out, "\n{")
	if json.NewDecoder(strings.NewReader("{"+document)).Decode(&result) != nil || len(result.Jobs) != 1 {
		c.Problem = failure(cmp.Or(exit, errors.New("fio reported no result")), out)
		return c
	}
	switch job := result.Jobs[0]; {
	case isReadError(job.Error):
		first, _, _ := strings.Cut(strings.TrimSpace(messages), "\n")
		c.State, c.Problem = api.BurnInFailed, strings.TrimSuffix("a read failed ("+job.Error.Error()+"): "+first, ": ")
	case strings.Contains(out, "terminating on signal"):
		c.Problem = "fio was stopped by a signal"
	case exit != nil || job.Error != 0 || job.Read.Bytes == 0:
		c.Problem = failure(cmp.Or(exit, errors.New("fio did not read the disk")), messages)
	default:
		c.State, c.Bytes, c.Speed = api.BurnInPassed, job.Read.Bytes, job.Read.Speed
		c.Seconds = float64(job.Read.Milliseconds) / 1000
	}
	return c
}

// isReadError reports whether the errno of a fio job points to a fault of the disk. The errnos listed
// here mean success, or that the test could not run.
func isReadError(err syscall.Errno) bool {
	switch err {
	case 0, syscall.EINVAL, syscall.ENOENT, syscall.EACCES, syscall.EPERM, syscall.ENOMEM, syscall.EBUSY, syscall.EINTR:
		return false
	}
	return true
}

// failure returns the text of err, followed by the part of a tool's output that explains it.
func failure(err error, out string) string {
	const maxCause = 220 // the control plane keeps 300 bytes of a problem
	return tool.WithOutput(err, toolout.Cause(progressLine.ReplaceAllString(out, ""), maxCause)).Error()
}

// run runs a tool and returns the end of its output. It kills the tool if that overruns the given
// duration by more than the constant grace. The kernel kills the tool if the agent exits.
func (t *Tools) run(ctx context.Context, duration time.Duration, name string, args ...string) (string, error) {
	program := ""
	for dir := range strings.SplitSeq(tool.Path+":/usr/local/bin", ":") {
		if _, err := os.Stat(path.Join(t.root, dir, name)); err == nil {
			program = path.Join(dir, name)
			break
		}
	}
	if program == "" && t.Load != nil {
		return "", fmt.Errorf("%s is not in the enrollment image; run muster image rebuild", name)
	}
	if program == "" {
		return "", fmt.Errorf("%s is not installed; install the package %[1]s", name)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, duration+grace, errors.New("it did not finish in time"))
	defer cancel()
	out := &tool.Tail{Limit: 32 << 10}
	exited := make(chan error, 1)
	cmd := tool.Command(ctx, append([]string{program}, args...), nil)
	cmd.Stdout, cmd.Stderr, cmd.Dir = out, out, "/"
	cmd.SysProcAttr.Chroot, cmd.SysProcAttr.Pdeathsig = t.root, syscall.SIGKILL
	go func() {
		runtime.LockOSThread() // Pdeathsig is sent when the thread that started the process ends
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		if err == nil {
			t.demote(cmd.Process.Pid)
			err = cmd.Wait()
		}
		exited <- err
	}()
	var err error
	select {
	case err = <-exited:
	case <-ctx.Done():
		select {
		case err = <-exited:
		case <-time.After(killWait):
			return "", fmt.Errorf("%s hangs, and cannot be killed", name)
		}
	}
	if err != nil {
		return out.WithFirstError(), fmt.Errorf("%s: %w", name, cmp.Or(context.Cause(ctx), err))
	}
	return out.String(), nil
}

// demote lowers a tool's scheduling priority and makes it the OOM killer's first choice, so that the
// agent and other programs keep working. Errors are ignored, because the test is valid either way.
func (t *Tools) demote(pid int) {
	_ = syscall.Setpriority(syscall.PRIO_PGRP, pid, 10)
	_ = os.WriteFile(fmt.Sprintf("/proc/%d/oom_score_adj", pid), []byte("1000"), 0)
	if t.started != nil {
		t.started(pid)
	}
}
