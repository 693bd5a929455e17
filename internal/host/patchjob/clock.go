package patchjob

import (
	"context"
	"sync"
	"time"
)

// A Clock is the part of nodeclient.Clock through which a Runner waits and starts its goroutine, so that a
// simulation can run it deterministically.
type Clock interface {
	Sleep(ctx context.Context, d time.Duration) error
	Go(ctx context.Context, run func(context.Context)) (stop func())
}

// A queuedLock is a lock whose callers wait through a Clock, and get the lock in the order of their calls.
// The zero value is unlocked.
type queuedLock struct {
	mu     sync.Mutex
	last   context.Context    // ends when the latest caller of Lock has unlocked
	unlock context.CancelFunc // belongs to the holder of the lock
}

func (l *queuedLock) Lock(clock Clock) {
	turn, unlock := context.WithCancel(context.Background())
	l.mu.Lock()
	previous := l.last
	l.last = turn
	l.mu.Unlock()
	for previous != nil && previous.Err() == nil {
		_ = clock.Sleep(previous, time.Hour) // the loop checks for the error
	}
	l.unlock = unlock
}

func (l *queuedLock) Unlock() { l.unlock() }
