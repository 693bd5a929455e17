package agent

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func TestWarningTracker(t *testing.T) {
	var tracker WarningTracker
	d := &resource.Declaration{Commands: []resource.PlacementCommands{{ID: "p", Warnings: []string{"check"}}, {ID: "other"}}}
	if !tracker.Applied(d) || tracker.Applied(d) || len(tracker.Checks()) != 1 {
		t.Fatal("only a new command asks for a run")
	}
	last, now := "pending", time.Duration(0)
	for i, step := range []struct {
		wait         time.Duration
		output, want string // an output of "!" is a failure
	}{
		{0, "!", "pending"},
		{0, "", ""},
		{0, "warning B 80%\nerror A  full\n\nwarning A again", "error A full;warning B 80%;"},
		{0, "warning B 81%", "error A full;warning B 80%;"},
		{0, "error A full\nwarning B 82%", "error A full;warning B 80%;"},
		{warningTextInterval, "warning B 83%", "error A full;warning B 83%;"},
		{0, "error B 99%", "error B 99%;"},
		{0, "!", "error B 99%;"},
		{0, "!", "warning UNCHECKED the module's warnings command fails: timeout;"},
		{0, "", ""},
		{0, "WARN x", `warning INVALID_OUTPUT the module's warnings command must print "warning CODE text" or "error CODE text", but printed: WARN x;`},
	} {
		now += WarningInterval + step.wait
		changed := tracker.Checks()["p"].Record(TaskOutcome{OK: step.output != "!", Output: "timeout"}, strings.Split(step.output, "\n"), now)
		h, got := tracker.Annotate([]api.PlacementHealth{{ID: "p"}})[0], ""
		if h.WarningsPending {
			got = "pending"
		}
		for _, w := range h.Warnings {
			got += fmt.Sprintf("%s %s %s;", w.Level, w.Code, w.Text)
		}
		if got != step.want || changed != (got != last) {
			t.Fatalf("step %d: got %q, changed %t; want %q", i, got, changed, step.want)
		}
		last = got
	}
}

func TestWarningsAreBounded(t *testing.T) {
	var lines []string
	for i := range 100 {
		lines = append(lines, fmt.Sprintf("warning C%d text", i))
	}
	found := parseWarnings(append(lines, "error Z "+strings.Repeat("é", 2000)+"; add a disk"))
	if first := found[0]; len(found) != api.MaxPlacementWarnings || first.Code != "Z" || len(first.Text) > 512 || !strings.HasSuffix(first.Text, "add a disk") {
		t.Errorf("got %d warnings, the first %+v", len(found), first)
	}
}
