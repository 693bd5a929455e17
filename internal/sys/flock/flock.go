// Package flock provides exclusive locks on files and directories with flock(2). The
// kernel releases a lock when its process exits for any reason.
package flock

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"
)

// ErrHeld is returned if the lock is already held, by this process or another.
var ErrHeld = errors.New("it is locked")

// A Lock is an open, exclusively locked file.
type Lock struct{ *os.File }

// Take locks f without waiting. On failure it closes f, and returns ErrHeld if the lock
// is already held.
func Take(f *os.File) (*Lock, error) { return acquire(f, func() bool { return false }) }

// Wait is like Take, but retries until ctx is done. It always makes at least one
// attempt.
func Wait(ctx context.Context, f *os.File) (*Lock, error) {
	return acquire(f, func() bool {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(50 * time.Millisecond):
			return true
		}
	})
}

// acquire tries to lock f, and tries again for as long as someone else holds the lock and the function
// retry returns true. On failure it closes f.
func acquire(f *os.File, retry func() bool) (*Lock, error) {
	for {
		switch err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); {
		case err == nil:
			return &Lock{f}, nil
		case err == syscall.EINTR:
		case err != syscall.EWOULDBLOCK:
			f.Close()
			return nil, fmt.Errorf("locking %s: %w", f.Name(), err)
		case !retry():
			f.Close()
			return nil, ErrHeld
		}
	}
}

// Removed reports whether the locked file has been unlinked. Such a lock provides no
// exclusion, because the next process creates and locks a new file.
func (l *Lock) Removed() bool {
	var st syscall.Stat_t
	return syscall.Fstat(int(l.Fd()), &st) == nil && st.Nlink == 0
}

// Close unlocks and closes the file. The explicit unlock is needed because a forked
// child that has not yet called exec shares the descriptor and would keep the lock.
func (l *Lock) Close() error {
	return errors.Join(syscall.Flock(int(l.Fd()), syscall.LOCK_UN), l.File.Close())
}
