package scenario

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"muster.internal/client"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

// A kernel runs the agent during one boot of a machine. It implements nodeclient.Clock and client.Clock in
// simulated time. Each of the agent's goroutines is a coroutine, and only one runs at a time, so their
// order depends only on the seed.
type kernel struct {
	m        *machine
	bootedAt time.Time
	threads  []*thread // in order of creation; the first is the agent's main loop
	current  *thread   // nil unless a thread is running
	isHalted bool

	lostPower bool  // an injected fault has cut the power
	exitErr   error // the result of the main loop
}

// A thread is one goroutine of the agent.
type thread struct {
	resume  func() (struct{}, bool)
	unwind  func()
	yield   func(struct{}) bool
	isReady func() bool // reports whether the thread's wait is over
	isDone  bool
	timers  []*timer // the running timers that the thread has started
}

// start adds a thread, which begins to run once the current thread waits.
func (k *kernel) start(run func()) *thread {
	t := &thread{isReady: func() bool { return true }}
	t.resume, t.unwind = iter.Pull(func(yield func(struct{}) bool) {
		defer func() { // a power cut unwinds the thread with a panic
			if p := recover(); p != nil {
				if _, isPowerCut := p.(sim.PowerCut); !isPowerCut {
					panic(p)
				}
				k.lostPower = true
			}
		}()
		t.yield = yield
		run()
	})
	k.threads = append(k.threads, t)
	return t
}

// run runs the threads until all of them wait. It must be called after anything that may end a wait.
func (k *kernel) run() {
	for k.current == nil && !k.isHalted {
		i := slices.IndexFunc(k.threads, func(t *thread) bool { return t.isReady() })
		if i < 0 {
			return
		}
		t := k.threads[i]
		k.current = t
		_, waits := t.resume()
		k.current, t.isDone = nil, !waits
		switch {
		case waits:
		case k.lostPower:
			k.m.onPowerCut()
		case i == 0:
			k.m.onExit(k.exitErr)
		default:
			k.threads = slices.Delete(k.threads, i, i+1)
		}
	}
}

// halt ends all threads at once.
func (k *kernel) halt() {
	k.isHalted = true
	for _, t := range k.threads {
		t.unwind()
	}
}

// await blocks the current thread until isReady returns true.
func (k *kernel) await(isReady func() bool) {
	if isReady() {
		return
	}
	t := k.current
	t.isReady = isReady
	if !t.yield(struct{}{}) {
		panic(sim.PowerCut{})
	}
}

func (k *kernel) Moment() agent.Moment {
	m := k.m
	return agent.Moment{Wall: m.now(), Boot: fmt.Sprint(m.name, " ", m.boots), Up: m.w.now.Sub(k.bootedAt)}
}

// now returns the time by the machine's clock.
func (m *machine) now() time.Time { return m.w.now.Add(m.skew) }

func (k *kernel) Rand() float64 { return k.m.w.rng.Float64() }

func (k *kernel) Sleep(ctx context.Context, d time.Duration) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	isDue := false
	defer k.AfterFunc(d, func() { isDue = true }).Stop()
	k.await(func() bool { return isDue || ctx.Err() != nil })
	return ctx.Err()
}

func (k *kernel) Go(ctx context.Context, run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	t := k.start(func() { run(ctx) })
	return func() {
		cancel()
		k.await(func() bool { return t.isDone })
	}
}

func (k *kernel) WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	t := k.AfterFunc(d, func() { cancel(context.DeadlineExceeded) })
	return timeoutContext{ctx}, func() {
		t.Stop()
		cancel(nil)
	}
}

// A timeoutContext reports its cancellation by a timer as a context with a deadline would.
type timeoutContext struct{ context.Context }

func (c timeoutContext) Err() error {
	if errors.Is(context.Cause(c.Context), context.DeadlineExceeded) {
		return context.DeadlineExceeded
	}
	return c.Context.Err()
}

func (k *kernel) AfterFunc(d time.Duration, f func()) client.Timer {
	t := &timer{k: k, owner: k.current, fire: f}
	t.Reset(d)
	return t
}

// A timer implements client.Timer.
type timer struct {
	k      *kernel
	owner  *thread
	fire   func()
	length time.Duration
	round  int // identifies the scheduled event that may fire the timer; earlier events do nothing
}

func (t *timer) Reset(d time.Duration) (wasRunning bool) {
	wasRunning = t.Stop()
	t.length = d
	t.owner.timers = append(t.owner.timers, t)
	t.restart()
	return wasRunning
}

func (t *timer) Stop() (wasRunning bool) {
	t.suspend()
	wasRunning = slices.Contains(t.owner.timers, t)
	t.owner.timers = slices.DeleteFunc(t.owner.timers, func(other *timer) bool { return other == t })
	return wasRunning
}

// suspend keeps the timer from firing until restart is called.
func (t *timer) suspend() { t.round++ }

// restart makes the timer fire after its full length.
func (t *timer) restart() {
	t.round++
	round := t.round
	t.k.m.w.scheduleAfter(t.length, func() {
		if t.round == round && !t.k.isHalted {
			t.Stop()
			t.fire()
			t.k.run()
		}
	})
}
