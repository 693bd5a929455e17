//go:build linux

package main

import (
	"context"
	"sync"
	"syscall"
	"time"

	"muster.internal/internal/sys/ctxtime"
)

// starveSlice is how long a starved process runs at a time.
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

// starve stops a process after each slice for long enough to keep it within a fraction of a core,
// until ctx ends or the process exits. A cgroup's quota works the same way, but needs root.
func starve(ctx context.Context, pid int, fraction float64) {
	before, err := readCPUClock(pid)
	for err == nil {
		start := time.Now()
		if ctxtime.Sleep(ctx, starveSlice) != nil {
			return
		}
		var after time.Duration
		after, err = readCPUClock(pid)
		if pause := time.Duration(float64(after-before)/fraction) - time.Since(start); err == nil && pause > 0 {
			_ = syscall.Kill(pid, syscall.SIGSTOP) // the next round notices an exit
			_ = ctxtime.Sleep(ctx, pause)
			_ = syscall.Kill(pid, syscall.SIGCONT)
		}
		before = after
	}
}
