package cli

import (
	"testing"
	"time"
)

func TestWatchPause(t *testing.T) {
	for took, want := range map[time.Duration]time.Duration{
		time.Millisecond: time.Second,
		2 * time.Second:  10 * time.Second,
		35 * time.Second: 15 * time.Second, // a dropped connection
	} {
		if got := watchPause(took); got != want {
			t.Errorf("after a run of %v: got %v, want %v", took, got, want)
		}
	}
}
