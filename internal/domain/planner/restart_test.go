package planner_test

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

// After a power cut, no node has reported yet. That is neither health nor a failure.
func TestUnknownHealthChangesNothing(t *testing.T) {
	for _, fields := range []string{threeReplicas, threeReplicas + `,"moves":"surge"`, threeReplicas + `,"moves":"restart"`, `"place":{"each_node":true}`} {
		f := dnsFleet(t, 4, "old", fields+hasPort)
		f.advance(time.Hour)
		in := f.input()
		for i := range in.Nodes {
			seen := in.Nodes[i].Seen
			seen.Unknown = api.HealthBeforeRestart
			for k := range seen.Placements {
				seen.Placements[k].Outdated = true
			}
		}
		for _, wait := range []time.Duration{time.Second, time.Hour} {
			in.CreatedAt = in.CreatedAt.Add(wait)
			if _, report := planner.Plan(in); report.Blueprint != "" {
				t.Errorf("%s: the plan changed after %v:\n%s", fields, wait, reportText(report))
			}
		}
		if m := planner.Health(in).Modules["app"]; m.Healthy != 0 || m.Returning != m.Desired {
			t.Errorf("%s: the module is %+v", fields, m)
		}
	}
}
