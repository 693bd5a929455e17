package control_test

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
)

// A flapping health check adds a limited number of audit entries, and its current state
// is always stored.
func TestFlappingHealthIsRateLimited(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "") // the limit does not depend on the database
	h := p.newAgent(1)
	p.declareChecks(h.node, "p1")
	for i := range 70 {
		p.advance(10 * time.Second)
		p.ok(h.c.SetLinkHealth(p.Context(), []api.PlacementHealth{{ID: "p1", Healthy: i%2 == 0, Since: p.clock()}}))
	}
	count := func() map[string]int {
		all := map[string]int{}
		for _, e := range must(p, func(ctx context.Context) ([]api.AuditEntry, error) {
			return api.All(ctx, p.admin.Audit, api.AuditFilter{Subject: "node/" + h.node})
		}) {
			all[e.Action]++
		}
		return all
	}
	if n := count(); n["placement_healthy"]+n["placement_unhealthy"] > 62 || n["placements_flapping"] > 2 {
		p.Errorf("%v", n)
	}
	if health := must(p, func(ctx context.Context) (api.NodeHealth, error) { return p.admin.NodeHealth(ctx, h.node) }); health.Placements[0].Healthy {
		p.Errorf("health = %+v, want unhealthy", health)
	}
	p.advance(20 * time.Minute)
	p.ok(p.c.Expiry.Tick(p.Context()))
	if n := count(); n["placements_flapping"] < 1 {
		p.Errorf("no flapping event: %v", n)
	}
}
