// Package ctxtime provides a sleep that a context can interrupt, and aligns timers.
package ctxtime

import (
	"context"
	"time"
)

// Sleep pauses for d. If ctx ends first, it returns ctx.Err() at once.
func Sleep(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Align shortens d by less than a second, so that it ends on a whole second of the clock. Timers that are
// set this way fire together, and wake the process once instead of once each. It leaves a second or less unchanged.
func Align(d time.Duration) time.Duration {
	if d <= time.Second {
		return d
	}
	return d - time.Duration(time.Now().Add(d).Nanosecond())
}
