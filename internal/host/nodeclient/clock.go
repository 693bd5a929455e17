package nodeclient

import (
	"context"
	"sync"
	"time"

	"muster.internal/internal/host/agent"
)

// A Clock is the client's only source of time, randomness and concurrency, so that a simulation can run
// the client deterministically.
type Clock interface {
	Moment() agent.Moment
	Rand() float64 // in [0, 1)
	// Sleep waits for d. If ctx ends first, it returns ctx's error.
	Sleep(ctx context.Context, d time.Duration) error
	// WithTimeout is context.WithTimeout by this clock.
	WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc)
	// Go calls run concurrently. The function stop cancels run's context, and waits for run to return.
	Go(ctx context.Context, run func(context.Context)) (stop func())
}

// A Waker interrupts the main loop's long poll or pause, because there is something to report or a reason
// to apply the declaration. The zero value is ready to use, and it is safe for concurrent use.
type Waker struct {
	mu      sync.Mutex
	pending bool
	cancel  context.CancelFunc // ends the current wait; nil if there is none
}

// Wake ends the current wait before it returns. If there is none, it ends the next one.
func (w *Waker) Wake() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.pending = true
	if w.cancel != nil {
		w.cancel()
	}
}

// Take reports whether a call of Wake has yet to end a wait, and withdraws that call.
func (w *Waker) Take() (pending bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	pending, w.pending = w.pending, false
	return pending
}

// watch returns the context for a wait, which Wake cancels. The caller must call end after the wait.
func (w *Waker) watch(ctx context.Context) (_ context.Context, end func() (wasWoken bool)) {
	ctx, cancel := context.WithCancel(ctx)
	w.beginWait(cancel)
	return ctx, func() (wasWoken bool) {
		cancel()
		return w.endWait()
	}
}

// beginWait makes Wake call cancel, until endWait is called. If a call of Wake is pending, it calls cancel
// at once.
func (w *Waker) beginWait(cancel context.CancelFunc) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.cancel = cancel
	if w.pending {
		cancel()
	}
}

// endWait ends the current wait, if there is one. Like Take, it reports and withdraws a pending call of Wake.
func (w *Waker) endWait() (wasWoken bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	wasWoken = w.pending
	w.cancel, w.pending = nil, false
	return wasWoken
}
