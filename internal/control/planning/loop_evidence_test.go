package planning

import (
	"testing"
	"time"

	"muster.internal/internal/testbed"
)

func TestAwaitAnswers(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		name    string
		answers []time.Duration
		want    time.Duration
	}{
		{"prompt answers", []time.Duration{50 * ms, 50 * ms}, 2000 * ms},
		{"a dead node", []time.Duration{50 * ms, time.Hour}, 2100 * ms},
		{"slow answers", []time.Duration{1550 * ms, 3050 * ms, 4250 * ms}, 4300 * ms},
		{"the first is about to expire", []time.Duration{550 * ms, 2050 * ms, 3550 * ms, 5050 * ms}, 500*ms + maxAnswerWait},
	} {
		testbed.Synctest(t, func(t *testing.T) {
			began := time.Now()
			awaitAnswers(t.Context(), 2*time.Second, func() (missing int) {
				for _, at := range c.answers {
					if at > time.Since(began) {
						missing++
					}
				}
				return missing
			})
			if got := time.Since(began); got != c.want {
				t.Errorf("%s: waited %v, want %v", c.name, got, c.want)
			}
		})
	}
}
