package client

import (
	"context"
	"sync"
	"time"
)

// A Clock measures the time limits of requests. Its methods behave like the functions of the same names in
// the packages context and time.
type Clock interface {
	WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc)
	AfterFunc(d time.Duration, f func()) Timer
}

// A Timer is the result of Clock.AfterFunc. *time.Timer implements it.
type Timer interface {
	Reset(d time.Duration) bool
	Stop() bool
}

type systemClock struct{}

func (systemClock) WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, d)
}

func (systemClock) AfterFunc(d time.Duration, f func()) Timer {
	return &systemTimer{f: f, timer: time.AfterFunc(d, f)}
}

// A systemTimer is reset by replacing its time.Timer. If that were postponed instead, the Go runtime would
// still wake an idle process at the old deadline.
type systemTimer struct {
	f     func()
	mu    sync.Mutex
	timer *time.Timer
}

func (t *systemTimer) Reset(d time.Duration) (wasRunning bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	wasRunning = t.timer.Stop()
	t.timer = time.AfterFunc(d, t.f)
	return wasRunning
}

func (t *systemTimer) Stop() (wasRunning bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.timer.Stop()
}

func (a *Addresses) clock() Clock {
	if a.Clock == nil {
		return systemClock{}
	}
	return a.Clock
}
