//go:build linux

package main

import (
	"context"
	"sync"
	"syscall"
	"time"

	"muster.internal/internal/sys/ctxtime"
)

// starveSlice is how long starve lets a process run between two pauses.
const starveSlice = 10 * time.Millisecond

// starve limits each replica to a fraction of a core until stop is called.
func (c *cluster) starve(ctx context.Context, fraction float64) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	for _, m := range c.replicas {
		running.Go(func() { starve(ctx, m.Pid(), fraction) })
	}
	return func() { cancel(); running.Wait() }
}

// starve limits a process to a fraction of a core, until ctx ends or the process exits. After each
// starveSlice, it pauses the process with SIGSTOP for long enough to offset the CPU time that the
// process has used. A cgroup's CPU quota works the same way, but needs root.
func starve(ctx context.Context, pid int, fraction float64) {
	before, err := readCPUClock(pid)
	if err != nil {
		return
	}
	for {
		start := time.Now()
		if ctxtime.Sleep(ctx, starveSlice) != nil {
			return
		}
		after, err := readCPUClock(pid)
		if err != nil {
			return // the process has exited
		}
		// At the allowed fraction of a core, the CPU time just used would take (after-before)/fraction.
		// Pause for the part of that time which has not passed yet.
		pause := time.Duration(float64(after-before)/fraction) - time.Since(start)
		if pause > 0 {
			_ = syscall.Kill(pid, syscall.SIGSTOP) // if the process has exited, the next round notices
			_ = ctxtime.Sleep(ctx, pause)
			_ = syscall.Kill(pid, syscall.SIGCONT)
		}
		before = after
	}
}
