package host

import (
	"testing"
	"time"

	"muster.internal"
)

// A network that was put back takes a moment, and a trial's pauses have grown long.
func TestAHostIsBackSoonAfterItTookAChangeBack(t *testing.T) {
	var reverted, back time.Duration
	cut := false
	l := newLife(func(l *life, call string, holds int64) (muster.LinkAnswer, error) {
		switch {
		case l.state == "1":
			cut = true
			return muster.LinkAnswer{}, errAway
		case cut && reverted == 0:
			reverted = l.now.Up
			return muster.LinkAnswer{}, errAway
		case cut && back == 0:
			back = l.now.Up
		}
		return tells(declares(1, "2m"))(l, call, holds)
	})
	live(l)
	if got := back - reverted; got != 3*time.Second {
		t.Errorf("it asks again after %v", got)
	}
}
