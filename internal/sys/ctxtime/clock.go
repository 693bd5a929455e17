package ctxtime

import (
	"context"
	"sync"
	"time"
)

// A Clock is a source of time and concurrency. A simulation can run code deterministically if that code
// waits and starts goroutines only through its Clock.
type Clock interface {
	// Sleep waits for d. If ctx ends first, it returns ctx's error.
	Sleep(ctx context.Context, d time.Duration) error
	// WithTimeout is context.WithTimeout by this clock.
	WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc)
	// Go calls run concurrently. The function stop cancels run's context, and waits for run to return.
	Go(ctx context.Context, run func(context.Context)) (stop func())
}

// System is the Clock that runs in real time.
type System struct{}

func (System) Sleep(ctx context.Context, d time.Duration) error { return Sleep(ctx, d) }

func (System) WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, d)
}

func (System) Go(ctx context.Context, run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { run(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}

// A Mutex is a lock whose callers wait through a Clock, and get the lock in the order of their calls. The
// zero value is unlocked.
type Mutex struct {
	mu     sync.Mutex
	last   context.Context    // ends when the latest caller of Lock has unlocked
	unlock context.CancelFunc // belongs to the holder of the lock
}

// Lock waits for the lock.
func (m *Mutex) Lock(clock Clock) {
	turn, unlock := context.WithCancel(context.Background())
	m.mu.Lock()
	previous := m.last
	m.last = turn
	m.mu.Unlock()
	for previous != nil && previous.Err() == nil {
		_ = clock.Sleep(previous, time.Hour) // the loop checks for the error
	}
	m.unlock = unlock
}

// Unlock passes the lock to the next caller of Lock.
func (m *Mutex) Unlock() { m.unlock() }
