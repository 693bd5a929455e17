package testbed

import (
	"sync/atomic"
	"testing"
	"time"
)

// Patience is how long a test waits for something that must happen. It is generous because the
// machine may be heavily loaded, and only a failing test waits that long.
const Patience = 5 * time.Minute

// A pace says how long the waits in this file last, and how long they pause at most between two checks.
type pace struct{ patience, longestPause time.Duration }

var (
	ordinaryPace = pace{Patience, 200 * time.Millisecond}
	// A step of a system test may boot a virtual machine or install packages.
	systemPace = pace{3 * Patience, time.Second}
	// A step of the example site may reboot every machine in turn, and let Ceph recover after each.
	sitePace = pace{8 * Patience, time.Second}
)

// startedPart holds the name of the part whose system test this process started last.
var startedPart atomic.Value

func paceOf(part string) pace {
	switch part {
	case "":
		return ordinaryPace
	case "site":
		return sitePace
	default:
		return systemPace
	}
}

func currentPace() pace {
	part, _ := startedPart.Load().(string)
	return paceOf(part)
}

// WaitFor calls done until it returns true, and ends the test if Poll gives up. The failure names
// what the test was waiting for.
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

// Poll calls done until it returns true, and reports whether it did. It gives up after Patience, or
// later in a system test. Use it outside the test's goroutine, or to describe a failure yourself.
//
// The pause between two calls is a quarter of the time waited so far, so that a short wait ends
// promptly and a long one costs little CPU time. In a synctest bubble, the pauses advance the fake clock.
func Poll(done func() bool) bool {
	p := currentPace()
	return poll(p.patience, 5*time.Millisecond, p.longestPause, done)
}

// PollEvery is Poll with a fixed pause. Use it only if the rate of the calls matters, for example
// because done samples an invariant or advances a fake clock.
func PollEvery(pause time.Duration, done func() bool) bool {
	return poll(currentPace().patience, pause, pause, done)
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
