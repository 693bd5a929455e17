//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"muster.internal/internal/testbed"
)

// A job is a command, with the rules by which it passes.
type job struct {
	args, env  []string
	listsTests bool     // the command prints like go test -v, so judge checks its output
	required   []string // the tests that must pass
	subtests   string   // the pattern that selects subtests of the required tests, or ""
}

// systemTests returns a job that runs the tests with MUSTER_SUITE set to level. subtests is empty, or
// a pattern that begins with a slash and selects subtests.
func systemTests(level string, tests []test, subtests string, packagesAtOnce int) job {
	var names, packages []string
	for _, t := range tests {
		names = append(names, t.name)
		packages = append(packages, "./"+t.dir)
	}
	slices.Sort(names)
	slices.Sort(packages)
	names, packages = slices.Compact(names), slices.Compact(packages)
	args := []string{"go", "test", "-vet=off", "-count=1", "-v", "-timeout", "3h", "-p", strconv.Itoa(packagesAtOnce)}
	args = append(args, packages...)
	args = append(args, "-run", "^("+strings.Join(names, "|")+")$"+subtests)
	env := []string{testbed.SuiteVariable + "=" + level}
	if strings.HasPrefix(level, "soak-") {
		args = append([]string{"env", "-u", "RAPID_SEED"}, args...) // a soak test must draw new random cases
	}
	return job{args: args, env: env, listsTests: true, required: names, subtests: subtests}
}

var errInterrupted = errors.New("interrupted")

// exitDelay is how long a job's processes get to exit after an interruption, or after the job's
// command has exited.
const exitDelay = 20 * time.Second

// run writes the job's output to logFile, and also prints it if showLive is set. If the job fails, the
// error repeats the output that explains why.
func (j job) run(ctx context.Context, logFile string, showLive bool) error {
	log, err := os.Create(logFile)
	if err != nil {
		return err
	}
	defer log.Close()
	var output strings.Builder
	writers := []io.Writer{log, &output}
	if showLive {
		writers = append(writers, os.Stdout)
	}
	c := exec.CommandContext(ctx, j.args[0], j.args[1:]...)
	c.Env = append(os.Environ(), j.env...)
	c.Stdout = io.MultiWriter(writers...)
	c.Stderr = c.Stdout
	// The go command passes no signal on to the tests, so signal the job's whole process group.
	c.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	c.Cancel = func() error { return syscall.Kill(-c.Process.Pid, syscall.SIGINT) }
	c.WaitDelay = exitDelay
	if err := c.Start(); err != nil {
		return err
	}
	exit := c.Wait()
	if ctx.Err() != nil {
		syscall.Kill(-c.Process.Pid, syscall.SIGKILL) // fails harmlessly if all processes have exited
		return errInterrupted
	}
	if j.listsTests {
		if problems := j.judge(output.String()); problems != "" {
			exit = errors.Join(errors.New(problems), exit)
		}
	}
	if exit != nil && !showLive {
		return fmt.Errorf("%w\nThe output ends with:\n%s", exit, lastLines(output.String(), 20))
	}
	return exit
}

func lastLines(text string, count int) string {
	lines := strings.Split(strings.TrimSpace(text), "\n")
	return strings.Join(lines[max(0, len(lines)-count):], "\n")
}

// judge reads the output of go test -v, and returns a description of the problems, or "" if there are
// none. The description repeats the output of each test that failed or was skipped. It is also a problem
// if no test passed, if a required test did not pass, if a test binary exited early, or if the pattern
// for subtests selected no subtest.
func (j job) judge(output string) string {
	var problems []string
	printed, passed := map[string][]string{}, map[string]bool{}
	current := ""
	deepestPass := 0 // the most slashes in the name of a test that passed
	for line := range strings.Lines(output) {
		words := strings.Fields(line)
		if len(words) < 3 {
			printed[current] = append(printed[current], line)
			continue
		}
		switch name := words[2]; words[0] + " " + words[1] {
		case "=== RUN":
			current, printed[name] = name, nil
		case "=== NAME", "=== CONT", "=== PAUSE":
			current = name
		case "--- PASS:":
			deepestPass = max(deepestPass, strings.Count(name, "/"))
			// An indented line is about a subtest, or comes from a process that the test started.
			if strings.HasPrefix(line, "---") {
				passed[name] = true
			}
		case "--- FAIL:":
			problems = append(problems, name+" failed:\n"+strings.Join(printed[name], ""))
		case "--- SKIP:":
			if reason := strings.Join(printed[name], ""); !strings.Contains(reason, "runs elsewhere: ") {
				problems = append(problems, name+" was skipped:\n"+reason)
			}
		default:
			printed[current] = append(printed[current], line)
		}
	}
	for _, name := range j.required {
		if !passed[name] {
			problems = append(problems, name+" did not pass")
		}
	}
	if len(passed) == 0 {
		problems = append(problems, "no test passed")
	}
	if j.subtests != "" && deepestPass < strings.Count(j.subtests, "/") {
		problems = append(problems, "no subtest that matches "+j.subtests+" passed")
	}
	for _, name := range unfinishedPackages(output) {
		problems = append(problems, name+" exited before its tests had ended")
	}
	return strings.Join(problems, "\n")
}

// unfinishedPackages returns the packages whose test binary exited with status 0 but did not print
// its last line, PASS. The go command reports them as ok.
func unfinishedPackages(output string) []string {
	var unfinished []string
	finished := false
	for line := range strings.Lines(output) {
		if line == "PASS\n" {
			finished = true
		}
		if summary, found := strings.CutPrefix(line, "ok  \t"); found {
			if !finished {
				name, _, _ := strings.Cut(summary, "\t")
				unfinished = append(unfinished, name)
			}
			finished = false
		}
	}
	return unfinished
}
