package testbed

import (
	"sync"
	"testing"
	"time"
)

// With synctest.Test instead, this crashes the race detector of Go 1.26.
func TestSynctestFiresTimersConcurrently(t *testing.T) {
	Synctest(t, func(t *testing.T) {
		var wg sync.WaitGroup
		for range 50 {
			wg.Go(func() {
				for range 3000 {
					<-time.After(0)
				}
			})
		}
		wg.Wait()
	})
}
