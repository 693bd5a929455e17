package erasure

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/sys/metrics"
)

var erasuresGauge = metrics.Gauge("muster_erasures", "Disk erasures by state, including all that have ended.", "state")

func (s *Service) collectErasures(ctx context.Context, scrape metrics.Scrape) {
	if counts, err := s.CountErasures(ctx); err == nil { // muster_database_up reports a failure
		metrics.AddCounts(scrape, erasuresGauge, counts, api.ErasureStates...)
	}
}
