package machines_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/testbed"
)

// The cost of a registration does not grow with the number of machines waiting for
// approval, and each waiter wakes only for its own changes.
func TestWaitersIgnoreUnrelatedChanges(t *testing.T) {
	dir := MigratedDir(t) // outside the bubble, because the template outlives it
	testbed.Synctest(t, func(t *testing.T) {
		ctx := t.Context()
		var clockReads atomic.Int64 // each status check reads the clock
		c, err := control.Open(ctx, control.Config{Dir: dir, Now: func() time.Time { clockReads.Add(1); return time.Now() }})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		anonymous, operator := c.As(api.Caller{Source: "192.0.2.9"}), c.As(api.Caller{Operator: "ada", Role: api.Admin})
		register := func(i int) api.RegisterReply {
			uuid := fmt.Sprintf("6d757374-6572-4000-8000-%012x", i+1)
			r, err := anonymous.Register(ctx, api.RegisterRequest{ServerUUID: uuid, Sysinfo: []byte(`{"UUID":"` + uuid + `"}`)})
			if err != nil {
				t.Fatal(err)
			}
			return r
		}
		const waiting = 20
		var machines [waiting]api.RegisterReply
		results := make(chan string, waiting)
		for i := range machines {
			machines[i] = register(i)
			go func() {
				s, err := anonymous.RegisterStatus(ctx, machines[i].PollToken, time.Minute)
				results <- fmt.Sprintf("%d: %q, unknown %t", i, s.State, api.IsCode(err, api.CodeNotFound))
			}()
			synctest.Wait()
		}
		clockReads.Store(0)
		register(waiting)
		if synctest.Wait(); clockReads.Load() >= waiting {
			t.Errorf("%d clock reads for one registration with %d waiters", clockReads.Load(), waiting)
		}
		woken := func(err error, want string) {
			t.Helper()
			if synctest.Wait(); err != nil || len(results) != 1 {
				t.Fatalf("%d waiters woke (%v), want %s", len(results), err, want)
			}
			if got := <-results; got != want {
				t.Errorf("woke %s, want %s", got, want)
			}
		}
		_, err = operator.ApproveCode(ctx, api.CodeApproval{Code: machines[0].ApprovalCode})
		woken(err, `0: "approved", unknown false`)
		_, err = operator.TransitionRegistration(ctx, machines[1].ServerUUID, "disable")
		woken(err, `1: "disabled", unknown false`)
		woken(operator.DeleteRegistration(ctx, machines[2].ServerUUID, machines[2].ServerUUID), `2: "", unknown true`)
		register(3)
		woken(nil, `3: "", unknown true`)
		for range waiting - 4 { // the rest time out after a minute
			<-results
		}
	})
}
