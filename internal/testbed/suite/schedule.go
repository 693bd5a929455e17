//go:build linux

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/internal/testbed"
)

const (
	// cores is the number of CPUs on which the suite must work. A virtual machine keeps one busy.
	cores = 2
	// workers is the number of parts that run at once. Most parts with containers wait for timers, and use
	// less than half a CPU. So there is one more worker than CPUs. The extra worker never runs a part that
	// boots virtual machines.
	workers = cores + 1
)

// testFilter matches the flags with which go test leaves out tests without reporting a skip.
var testFilter = regexp.MustCompile(`-(test\.)?(run|skip)=\S+`)

// runParts runs every given part, even after a failure, and records the results.
func (s *suite) runParts(ctx context.Context, parts []part) error {
	if filter := testFilter.FindString(os.Getenv("GOFLAGS")); filter != "" {
		return fmt.Errorf("a part must run all its tests; remove %s from GOFLAGS", filter)
	}
	if err := installPackages(ctx, parts); err != nil {
		return err
	}
	var alone, together []part
	durations := map[string]time.Duration{}
	for _, p := range parts {
		if p.alone {
			alone = append(alone, p)
		} else {
			together = append(together, p)
		}
		durations[p.name] = cmp.Or(s.records.history(p).duration(), time.Hour) // assume that a part is long if it has never passed
	}
	// With the longest parts first, all workers end at about the same time.
	slices.SortStableFunc(together, func(a, b part) int { return cmp.Compare(durations[b.name], durations[a.name]) })

	failed := s.runQueue(ctx, alone, 1)
	failed = append(failed, s.runQueue(ctx, together, min(workers, len(together)))...)
	if ctx.Err() != nil {
		return errInterrupted
	}
	if len(failed) > 0 {
		slices.Sort(failed)
		return fmt.Errorf("failed: %s", strings.Join(failed, " "))
	}
	return nil
}

// runQueue starts the parts in order, up to atOnce at a time, and returns the names of the parts that
// failed. Parts that run beside others write only to their logs, so that their output does not mix.
func (s *suite) runQueue(ctx context.Context, parts []part, atOnce int) (failed []string) {
	var running sync.WaitGroup
	var mu sync.Mutex // guards parts and failed
	// take returns the first waiting part that the worker may run, and removes it from the queue.
	take := func(worker int) (p part, found bool) {
		mu.Lock()
		defer mu.Unlock()
		if ctx.Err() != nil {
			return part{}, false
		}
		hasCore := worker < cores
		i := slices.IndexFunc(parts, func(p part) bool { return hasCore || !p.bootsVMs() })
		if i < 0 {
			return part{}, false
		}
		p = parts[i]
		parts = slices.Delete(parts, i, i+1)
		fmt.Printf("=== part %s started; its log is %s\n", p.name, s.records.log(p.name))
		return p, true
	}
	for worker := range atOnce {
		running.Go(func() {
			for p, found := take(worker); found; p, found = take(worker) {
				began := time.Now()
				err := s.runPart(ctx, p, atOnce == 1)
				took := time.Since(began).Round(time.Second)
				switch {
				case err == nil:
					fmt.Printf("=== part %s passed in %v\n", p.name, took)
				case errors.Is(err, errInterrupted):
					fmt.Printf("=== part %s was interrupted\n", p.name)
				default:
					fmt.Printf("%v\n=== part %s failed in %v; its log is %s\n", err, p.name, took, s.records.log(p.name))
					mu.Lock()
					failed = append(failed, p.name)
					mu.Unlock()
				}
			}
		})
	}
	running.Wait()
	return failed
}

// runPart runs a part of the test suite and records its result, unless the run is interrupted. If
// showLive is set, the part's output is shown as well as logged.
func (s *suite) runPart(ctx context.Context, p part, showLive bool) error {
	before, err := readTree()
	if err != nil {
		return err
	}
	logs, err := os.MkdirTemp("", "muster-opened")
	if err != nil {
		return err
	}
	defer os.RemoveAll(logs)
	j := p.job
	if len(p.tests) > 0 && !p.isRandomized() { // a soak would log millions of files
		j.env = append(slices.Clone(j.env), testbed.OpenedVariable+"="+logs)
	}

	began := time.Now()
	failure := j.run(ctx, s.records.log(p.name), showLive)
	if ctx.Err() != nil {
		return errInterrupted
	}
	r := result{Passed: failure == nil, Duration: time.Since(began)}
	r.Opened, err = readOpened(logs)
	if err != nil {
		return errors.Join(failure, err)
	}
	after, err := readTree()
	if err != nil {
		return errors.Join(failure, err)
	}

	// The result counts only if the files that the part uses have not changed during the run.
	inputs := before.inputs(p)
	r.Key = before.key(inputs, r.Opened)
	changed := r.Key != after.key(after.inputs(p), r.Opened)
	rewritten := after.rewrittenSince(before, slices.Concat(inputs, r.Opened))
	if changed || rewritten || !hasSameJob(before, p) {
		r.Key = ""
		fmt.Printf("=== files of part %s have changed during the run, so its result is outdated\n", p.name)
	}
	return errors.Join(failure, s.records.add(p, r))
}

// hasSameJob reports whether the command for part p, if built again from the files in t, would still
// equal p.job. p.job was built when the suite started, so it misses any test that has been added to the
// part since then.
func hasSameJob(t *tree, p part) bool {
	tests, err := findTests(t)
	if err != nil {
		return false
	}
	return slices.ContainsFunc(listParts(t, tests), func(now part) bool {
		return now.name == p.name && slices.Equal(now.job.args, p.job.args)
	})
}

// installPackages installs the system packages that the parts need. It runs once before all parts,
// because apt allows only one installation at a time.
func installPackages(ctx context.Context, parts []part) error {
	set := ""
	for _, p := range parts {
		switch {
		case p.name == "check" || p.name == "fuzz": // these parts need no packages
		case p.isRandomized():
			set = cmp.Or(set, "--peers")
		case os.Getuid() != rootUser:
			return fmt.Errorf("part %s needs root", p.name)
		default:
			set = "--full"
		}
	}
	if set == "" {
		return nil
	}
	c := exec.CommandContext(ctx, "scripts/packages", set)
	c.Stdin, c.Stdout, c.Stderr = os.Stdin, os.Stdout, os.Stderr
	if err := c.Run(); err != nil {
		return fmt.Errorf("scripts/packages %s: %w", set, err)
	}
	return nil
}

// rootUser is the user ID of root. Tests replace it, so that any user can run them.
var rootUser = 0
