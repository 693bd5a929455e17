package machines_test

import (
	"testing"

	. "muster.internal/internal/control/controltest"
)

func TestHeartbeatsAreSpread(t *testing.T) {
	c, _ := OpenControl(t)
	seen := map[int]bool{}
	for range 200 {
		n := c.Registration.NextHeartbeatSeconds()
		if n < 24 || n > 36 {
			t.Fatalf("%d s", n)
		}
		seen[n] = true
	}
	if len(seen) < 6 {
		t.Errorf("only %d different intervals", len(seen))
	}
}
