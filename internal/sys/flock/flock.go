// Package flock lets one process at a time have a file or a directory (flock(2)). The
// kernel ends a lock with its process, however that ends.
//
// It must never know what a lock is for.
package flock

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"
)

// ErrHeld means that somebody else has the lock, in this process or another.
var ErrHeld = errors.New("it is locked")

// A Lock is an open file that nobody else can lock.
type Lock struct{ *os.File }

// Take locks f now, or closes it and fails: with ErrHeld where somebody has it.
func Take(f *os.File) (*Lock, error) { return take(f, func() bool { return false }) }

// Wait is Take for as long as ctx lasts, and once even if that has ended.
func Wait(ctx context.Context, f *os.File) (*Lock, error) {
	return take(f, func() bool {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(50 * time.Millisecond):
			return true
		}
	})
}

func take(f *os.File, again func() bool) (*Lock, error) {
	for {
		switch err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); {
		case err == nil:
			return &Lock{f}, nil
		case err == syscall.EINTR:
		case err != syscall.EWOULDBLOCK:
			f.Close()
			return nil, fmt.Errorf("locking %s: %w", f.Name(), err)
		case !again():
			f.Close()
			return nil, ErrHeld
		}
	}
}

// Removed tells whether the file has no name any more. Such a lock keeps nobody out:
// whoever had it before removed the file, and the next one makes another.
func (l *Lock) Removed() bool {
	var st syscall.Stat_t
	return syscall.Fstat(int(l.Fd()), &st) == nil && st.Nlink == 0
}

// Close unlocks first: a child that was forked and has not run its program yet has the
// file, too, and would keep the lock.
func (l *Lock) Close() error {
	return errors.Join(syscall.Flock(int(l.Fd()), syscall.LOCK_UN), l.File.Close())
}
