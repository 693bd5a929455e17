package host

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/testbed"
)

// Steps are always reported, other lines are rate limited, the proof is never sent, and
// a stalled network does not block the setup.
func TestProgressReporter(t *testing.T) {
	order := busclient.Message{Script: setup.Script, Env: map[string]string{setup.EnvAttempt: "3"}}
	testbed.Synctest(t, func(t *testing.T) {
		var got []setup.Progress
		tl := startProgress(order, func(p setup.Progress) error { got = append(got, p); return nil })
		out := tl.newWriter()
		fmt.Fprintf(out, "muster-host: %s\nhal", setup.StepLine(8, 11, "build", "building the pool"))
		fmt.Fprintf(out, "f a line\n%s\nno end", setup.Sentinel(3, setup.Proof([]byte("k"), "u", 3)))
		for range 5 {
			fmt.Fprint(out, strings.Repeat("x\n", 100))
			synctest.Wait()
		}
		fmt.Fprintf(out, "\n%s\n", setup.StepLine(9, 11, "stamp", "stamping"))
		tl.flush()
		if len(got) != progressBurst+2 || got[0] != (setup.Progress{Attempt: 3, Step: "build", Percent: 63, Text: "building the pool"}) || got[1].Text != "half a line" || got[1].Percent != 63 {
			t.Fatalf("%d reports, %+v", len(got), got[:2])
		}
		if end := got[len(got)-2:]; end[0].Text != "(302 lines omitted)" || end[1].Step != "stamp" {
			t.Errorf("at the end %+v", end)
		}
	})
	testbed.Synctest(t, func(t *testing.T) {
		stuck := make(chan struct{})
		tl := startProgress(order, func(setup.Progress) error { <-stuck; return nil })
		fmt.Fprint(tl.newWriter(), strings.Repeat("x\n", 5000))
		tl.flush()
		close(stuck)
	})
	if startProgress(busclient.Message{Script: setup.SurveyScript, Env: order.Env}, func(setup.Progress) error { return nil }) != nil {
		t.Error("progress was reported for a survey")
	}
}
