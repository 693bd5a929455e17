package cmdutil

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func TestModuleLogSurvivesAnUnreachablePlacement(t *testing.T) {
	at := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	logs := map[string][]api.LogLine{
		"web-1": {{Time: at, Source: "app", Message: "a"}, {Time: at.Add(2 * time.Second), Source: "app", Message: "c"}},
		"web-3": {{Time: at.Add(time.Second), Source: "app", Message: "b"}},
	}
	read := func(_ context.Context, id string, _ api.LogQuery, f func(api.LogBatch) error) error {
		if logs[id] == nil {
			return api.Problemf(api.CodeConflict, "its node is disconnected")
		}
		return f(api.LogBatch{Lines: logs[id]})
	}
	var all []api.PlacementRecord
	for _, name := range []string{"web-1", "web-2", "web-3"} {
		all = append(all, api.PlacementRecord{Placement: api.Placement{ID: name}, Name: name})
	}
	want := []string{"web-1  2026-01-02 03:04:05  app: a\n", "web-3  2026-01-02 03:04:06  app: b\n", "web-1  2026-01-02 03:04:07  app: c\n"}
	for _, follow := range []bool{false, true} {
		var stdout, stderr strings.Builder
		a, c := &App{Env: Env{Stdout: &stdout, Stderr: &stderr}}, new(cobra.Command)
		c.SetContext(t.Context())
		err := a.StreamModuleLogs(c, read, "web", all, LogOptions{Query: api.LogQuery{Tail: 10, Follow: follow}})
		if ExitCode(err) != ExitFailed || !strings.Contains(stderr.String(), "web-2: its node is disconnected") {
			t.Errorf("follow %v: %v\n%s", follow, err, &stderr)
		}
		for _, line := range want {
			if !strings.Contains(stdout.String(), line) {
				t.Errorf("follow %v: %q is missing:\n%s", follow, line, &stdout)
			}
		}
		if !follow && stdout.String() != strings.Join(want, "") {
			t.Errorf("the lines are not merged by time:\n%s", &stdout)
		}
	}
}
