package machines_test

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
)

// TestTraces checks that each booter's latest trace per NIC is stored without advancing
// the feed, and that the age and count limits apply.
func TestTraces(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		head := Must[int64](t)(s.Head(ctx))
		at := func(sec int) time.Time { return StartTime.Add(time.Duration(sec) * time.Second) }
		keep := func(booter, mac string, sec int, request string) {
			t.Helper()
			if err := s.At(at(100), Ada).ReportTraces(ctx, booter, []api.BootTrace{{MAC: mac, At: at(sec), Steps: []api.BootStep{{Request: request, Packet: []byte{1, 2}}}}}); err != nil {
				t.Fatal(err)
			}
		}
		traces := func(mac string) (out []string) {
			t.Helper()
			for _, v := range Must[[]api.BootTrace](t)(s.Netboot.Traces(ctx, mac)) {
				out = append(out, fmt.Sprint(v.Booter, " ", v.MAC, " ", v.Steps[0].Request, " ", v.At.Sub(StartTime)))
			}
			return out
		}
		keep("b1", "52-54-00-77-00-01", 1, "first")
		keep("b1", "52:54:00:77:00:01", 3, "third")
		keep("b1", "52:54:00:77:00:01", 2, "overtaken")
		keep("b2", "52:54:00:77:00:01", 2, "other")
		keep("b2", "52:54:00:77:00:02", 900, "from the future")
		if got := fmt.Sprint(traces("5254.0077.0001"), traces("52:54:00:77:00:02")); got !=
			"[b1 52:54:00:77:00:01 third 3s b2 52:54:00:77:00:01 other 2s] [b2 52:54:00:77:00:02 from the future 1m40s]" {
			t.Error(got)
		}
		if err := s.At(at(100), Ada).ReportTraces(ctx, "b1", []api.BootTrace{{MAC: "nonsense"}}); !api.IsCode(err, api.CodeInvalid) {
			t.Errorf("a trace with an invalid MAC address: %v", err)
		}
		if now := Must[int64](t)(s.Head(ctx)); now != head {
			t.Errorf("traces moved the feed from %d to %d", head, now)
		}
		for i := range 20 {
			keep("b3", fmt.Sprintf("52:54:00:88:00:%02x", i), 10+i, "noise")
		}
		if err := s.Netboot.TrimTraces(ctx, at(100), 10); err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(len(traces("52:54:00:88:00:13")), len(traces("52:54:00:88:00:00")), len(traces("52:54:00:77:00:01")), len(traces("52:54:00:77:00:02"))); got != "1 0 0 1" {
			t.Errorf("want the latest 10 of 23 traces: %s", got)
		}
		if err := s.Netboot.ExpireTraces(ctx, at(100).Add(store.TraceRetention+time.Second)); err != nil {
			t.Fatal(err)
		}
		if n := len(traces("52:54:00:77:00:02")); n != 0 {
			t.Error("old traces were not deleted")
		}
		for i := range 20 {
			keep("b3", fmt.Sprintf("52:54:00:99:00:%02x", i), 50, "same time")
		}
		if err := s.Netboot.TrimTraces(ctx, at(100), 10); err != nil {
			t.Fatal(err)
		}
		left := 0
		for i := range 20 {
			left += len(traces(fmt.Sprintf("52:54:00:99:00:%02x", i)))
		}
		if left > 10 {
			t.Errorf("%d traces with the same time outlast a limit of 10", left)
		}
	})
}
