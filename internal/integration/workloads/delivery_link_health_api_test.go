package workloads_test

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

// A flapping health check adds a limited number of audit entries, and its current state
// is always stored.
func TestFlappingHealthIsRateLimited(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "") // the limit does not depend on the database
	h := p.NewAgent(1)
	declareChecks(p, h.Node, "p1")
	for i := range 70 {
		p.Advance(10 * time.Second)
		p.OK(h.Client.SetLinkHealth(p.Context(), []api.PlacementHealth{{ID: "p1", Healthy: i%2 == 0, Since: p.Clock()}}))
	}
	count := func() map[string]int {
		all := map[string]int{}
		for _, e := range MustCall(p, func(ctx context.Context) ([]api.AuditEntry, error) {
			return api.All(ctx, p.Admin.Audit, api.AuditFilter{Subject: "node/" + h.Node})
		}) {
			all[e.Action]++
		}
		return all
	}
	if n := count(); n["placement_healthy"]+n["placement_unhealthy"] > 62 || n["placements_flapping"] > 2 {
		p.Errorf("%v", n)
	}
	if health := MustCall(p, func(ctx context.Context) (api.NodeHealth, error) { return p.Admin.NodeHealth(ctx, h.Node) }); health.Placements[0].Healthy {
		p.Errorf("health = %+v, want unhealthy", health)
	}
	p.Advance(20 * time.Minute)
	p.OK(p.Control.Expiry.Tick(p.Context()))
	if n := count(); n["placements_flapping"] < 1 {
		p.Errorf("no flapping event: %v", n)
	}
}
