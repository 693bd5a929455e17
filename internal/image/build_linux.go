package image

import (
	"cmp"
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"muster.internal/internal/sys/dirowner"
	"muster.internal/internal/sys/flock"
)

// lockCache creates and locks a cache directory, so that only one build at a time uses it.
func lockCache(ctx context.Context, dir string, logf func(string, ...any)) (unlock func(), err error) {
	if err := dirowner.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	f, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	l, err := flock.Take(f)
	if errors.Is(err, flock.ErrHeld) {
		logf("another build uses the package cache %s; waiting for it", dir)
		if f, err = os.OpenFile(f.Name(), os.O_RDWR, 0); err == nil {
			l, err = flock.Wait(ctx, f)
		}
	}
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	return func() { l.Close() }, nil
}

func syncFileSystems() { syscall.Sync() }

// cancelAsGroup makes the cancellation of c send SIGTERM to its children too.
func cancelAsGroup(c *exec.Cmd) {
	c.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	c.Cancel = func() error { return syscall.Kill(-c.Process.Pid, syscall.SIGTERM) }
}
