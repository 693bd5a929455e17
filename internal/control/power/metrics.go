package power

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/sys/metrics"
)

var powerGauge = metrics.Gauge("muster_machine_power", "Machines with a confirmed BMC, by power state. A BMC that does not answer counts as unknown.", "state")

var (
	powerOperations = metrics.Gauge("muster_power_operations", "Machines with a confirmed BMC, by the outcome of their latest power action.", "outcome")
)

func (s *Service) collectPower(ctx context.Context, scrape metrics.Scrape) {
	all, err := api.All(ctx, s.PowerStates, api.PowerFilter{})
	if err != nil {
		s.Log.Warn("cannot read the power states for metrics", "error", err)
		return
	}
	states, outcomes := map[string]int{}, map[string]int{}
	for _, m := range all {
		states[string(m.State)]++
		if m.Operation != nil {
			outcomes[string(m.Operation.Outcome)]++
		}
	}
	metrics.AddCounts(scrape, powerGauge, states, api.PowerOn, api.PowerOff, api.PowerTransitioning, api.PowerUnknown)
	metrics.AddCounts(scrape, powerOperations, outcomes, api.PowerPending, api.PowerSucceeded, api.PowerFailed)
}
