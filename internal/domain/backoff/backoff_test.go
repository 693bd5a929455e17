package backoff

import (
	"math"
	"testing"
	"time"
)

func TestDelay(t *testing.T) {
	for n, want := range map[int]time.Duration{
		-1: time.Second, 0: time.Second, 1: 2 * time.Second, 5: 32 * time.Second,
		6: time.Minute, 40: time.Minute, 64: time.Minute, math.MaxInt: time.Minute,
	} {
		if got := Delay(time.Second, time.Minute, n); got != want {
			t.Errorf("after %d doublings: got %v, want %v", n, got, want)
		}
	}
}

func TestNext(t *testing.T) {
	for previous, want := range map[time.Duration]time.Duration{
		0: time.Second, time.Second: 2 * time.Second, 40 * time.Second: time.Minute, time.Minute: time.Minute,
	} {
		if got := Next(previous, time.Second, time.Minute); got != want {
			t.Errorf("after %v: got %v, want %v", previous, got, want)
		}
	}
}
