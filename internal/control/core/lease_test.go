package core

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/testbed"
)

func TestWorkEndsWithItsLease(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		c, began, renewed := &Core{Clock: NewClock(time.Now, nil)}, time.Now(), time.Now()
		renew := func(_ context.Context, now time.Time) (bool, error) {
			if now.Sub(renewed) > store.WorkLease/2 {
				t.Errorf("the lease was not renewed for %v", now.Sub(renewed))
			}
			if renewed = now; now.Sub(began) < store.WorkLease {
				return false, api.Problemf(api.CodeUnavailable, "the database is down")
			}
			return now.Sub(began) < time.Minute, nil
		}
		held := c.WhileLeased(t.Context(), renew, func(ctx context.Context) { _ = ctxtime.Sleep(ctx, time.Hour) })
		if took := time.Since(began); held || took != time.Minute {
			t.Errorf("the work ended after %v with held = %t, want it canceled when the lease was lost", took, held)
		}
	})
}
