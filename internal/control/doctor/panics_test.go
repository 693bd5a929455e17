package doctor

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/safego"
)

func TestPanicsAreReportedForADay(t *testing.T) {
	p := safego.Panics{Count: 2, Function: "bmc.parse", At: time.Unix(1e9, 0)}
	const want = "this replica has recovered from 2 panics; the latest was in bmc.parse, 3 hours ago"
	if got := describePanics(p, p.At.Add(3*time.Hour)); got.Status != api.CheckWarning || got.Message != want {
		t.Errorf("got %+v", got)
	}
	if got := describePanics(p, p.At.Add(day)); got.Status != api.CheckOK {
		t.Errorf("after a day: %+v", got)
	}
}
