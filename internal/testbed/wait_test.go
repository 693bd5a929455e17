package testbed

import (
	"fmt"
	"testing"
	"time"
)

func TestPollPausesGrowWithTheWait(t *testing.T) {
	for _, c := range []struct {
		readyAfter, mostDelay time.Duration
		mostCalls             int
	}{
		{0, 0, 1},
		{12 * time.Millisecond, 5 * time.Millisecond, 4},
		{time.Second, 200 * time.Millisecond, 25},
		{time.Minute, 200 * time.Millisecond, 320},
	} {
		Synctest(t, func(t *testing.T) {
			ready, calls := time.Now().Add(c.readyAfter), 0
			WaitFor(t, "the time to pass", func() bool {
				calls++
				return !time.Now().Before(ready)
			})
			if delay := time.Since(ready); delay > c.mostDelay || calls > c.mostCalls {
				t.Errorf("a wait of %v ended %v late, after %d calls", c.readyAfter, delay, calls)
			}
		})
	}
}

func TestPollEveryKeepsItsPause(t *testing.T) {
	Synctest(t, func(t *testing.T) {
		began, calls := time.Now(), 0
		done := PollEvery(time.Second, func() bool {
			calls++
			return calls == 31
		})
		if took := time.Since(began); !done || took != 30*time.Second {
			t.Errorf("got %t after %v", done, took)
		}
	})
}

// A failureRecorder records the message that would have ended a test.
type failureRecorder struct {
	testing.TB
	message string
}

func (r *failureRecorder) Fatalf(format string, args ...any) {
	r.message = fmt.Sprintf(format, args...)
}

func TestWaitsGiveUp(t *testing.T) {
	defer extendedPatience.Store(0)
	for _, patience := range []time.Duration{Patience, systemPatience, 40 * time.Minute} {
		ExtendPatience(patience)
		ExtendPatience(time.Minute) // a shorter limit changes nothing
		Synctest(t, func(t *testing.T) {
			r, began := &failureRecorder{TB: t}, time.Now()
			WaitFor(r, "rain", func() bool { return false })
			if took := time.Since(began); took.Truncate(time.Minute) != patience || r.message != "timed out waiting for: rain" {
				t.Errorf("with a patience of %v: got %q after %v", patience, r.message, took)
			}
		})
	}
}

func TestWaitForSuccessShowsTheLastError(t *testing.T) {
	Synctest(t, func(t *testing.T) {
		r, calls := &failureRecorder{TB: t}, 0
		WaitForSuccess(r, "rain", func() error { return nil })
		if r.message != "" {
			t.Errorf("a check that succeeds: %s", r.message)
		}
		WaitForSuccess(r, "rain", func() error {
			calls++
			return fmt.Errorf("dry day %d", calls)
		})
		if want := fmt.Sprint("timed out waiting for: rain: dry day ", calls); r.message != want {
			t.Errorf("got %q, want %q", r.message, want)
		}
	})
}
