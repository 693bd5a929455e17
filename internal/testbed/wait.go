package testbed

import (
	"sync/atomic"
	"testing"
	"time"
)

// Patience is how long a test waits for something that must happen. It is generous because the
// machine may be heavily loaded, and only a failing test waits that long.
const Patience = 5 * time.Minute

// systemPatience replaces Patience in a system test, where a step may boot a virtual machine. It must
// stay below ten minutes, after which agents and the planner repeat their work on their own. A longer
// wait would let that repetition hide a lost request.
const systemPatience = 8 * time.Minute

// extendedPatience is the longest time.Duration that this process has passed to ExtendPatience.
var extendedPatience atomic.Int64

// ExtendPatience makes Poll and WaitFor wait for at least the given duration before they give up, in
// all tests of this process. Call it from a system test with very slow steps, such as installing
// packages on several machines.
func ExtendPatience(limit time.Duration) {
	extendedPatience.Store(max(extendedPatience.Load(), int64(limit)))
}

// currentPatience returns how long a test waits for a condition before it gives up: the default, Patience,
// or a longer timeout that a test in this process has requested with ExtendPatience.
func currentPatience() time.Duration { return max(Patience, time.Duration(extendedPatience.Load())) }

// WaitFor calls the callback until it returns true, and fails the test if that takes longer than Poll
// allows. The string argument describes the awaited condition for the failure message.
func WaitFor(t testing.TB, what string, done func() bool) {
	t.Helper()
	if !Poll(done) {
		t.Fatalf("timed out waiting for: %s", what)
	}
}

// WaitForSuccess is WaitFor for a check that returns an error. The failure shows the last error.
func WaitForSuccess(t testing.TB, what string, check func() error) {
	t.Helper()
	var err error
	succeeds := func() bool {
		err = check()
		return err == nil
	}
	if !Poll(succeeds) {
		t.Fatalf("timed out waiting for: %s: %v", what, err)
	}
}

// Poll calls the callback until it returns true, and reports whether it did. Poll gives up after
// Patience, or later in a system test. Use it instead of WaitFor outside the test's goroutine, or to
// write your own failure message.
//
// The pause between two calls is a quarter of the time waited so far, so that a short wait ends
// promptly and a long one costs little CPU time. In a synctest bubble, the pauses advance the fake clock.
func Poll(done func() bool) bool {
	longestPause := 200 * time.Millisecond
	if currentPatience() > Patience {
		longestPause = time.Second // a check of a system test often starts a process
	}
	return poll(currentPatience(), 5*time.Millisecond, longestPause, done)
}

// PollEvery is Poll with a fixed pause. Use it only if the rate of the calls matters, for example
// because the callback samples an invariant or advances a fake clock.
func PollEvery(pause time.Duration, done func() bool) bool {
	return poll(currentPatience(), pause, pause, done)
}

func poll(patience, shortestPause, longestPause time.Duration, done func() bool) bool {
	began := time.Now()
	for !done() {
		waited := time.Since(began)
		if waited >= patience {
			return false
		}
		time.Sleep(min(max(waited/4, shortestPause), longestPause))
	}
	return true
}
