package stall

import (
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/internal/testbed/expect"
)

// A call that hangs delays its caller once, and is listed until it returns. Other subjects are unaffected.
func TestBlockedCallIsAbandonedAndListed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		recovered, began := make(chan struct{}), time.Now()
		expect.Error(t, "the call that hangs", Do(time.Second, "the pool", func() { <-recovered }), "the pool does not answer")
		err := Do(time.Second, "the pool", func() { t.Error("a second call was made while the first is blocked") })
		expect.Error(t, "the second call", err, "the pool does not answer")
		expect.NoError(t, "a call for another subject", Do(time.Second, "the disk", func() {}))
		expect.Equal(t, "the time that the calls took", time.Since(began), time.Second)
		expect.Len(t, "the list while the call may only be slow", List(), 0)

		time.Sleep(listedAfter)
		expect.Equal(t, "the list", List(), []string{"the pool"})

		close(recovered)
		synctest.Wait()
		expect.Len(t, "the list after the call has returned", List(), 0)
		expect.NoError(t, "a call after the first has returned", Do(time.Second, "the pool", func() {}))
	})
}
