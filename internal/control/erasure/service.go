// Package erasure records the approvals to erase disks and whole machines, tracks the erasures, and
// signs their certificates.
package erasure

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/task"
	"muster.internal/internal/sys/metrics"
)

// A Service manages erasures on one replica of the control plane. It is safe for concurrent use.
type Service struct {
	*core.Core
	replicas *replicas.Service
	planning *planning.Service
	power    *power.Service
}

// New returns the service, and registers its metrics and its background task with c.
func New(c *core.Core, replicas *replicas.Service, planning *planning.Service, power *power.Service) *Service {
	s := &Service{Core: c, replicas: replicas, planning: planning, power: power}
	s.Collect(s.collectErasures)
	s.Tasks.Add(task.Task{
		Name: "erasure-power", Interval: task.Tick, Run: s.AtNow(s.PowerErasingMachines), OneSuffices: true,
		Failure: "cannot power the machines that are being erased; will retry",
	})
	return s
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }

var erasuresGauge = metrics.Gauge("muster_erasures", "Disk erasures by state, including all that have ended.", "state")

func (s *Service) collectErasures(ctx context.Context, scrape metrics.Scrape) {
	counts, err := s.countErasures(ctx)
	if err != nil {
		return // the metric muster_database_up reports a failure of the database
	}
	metrics.AddCounts(scrape, erasuresGauge, counts, api.ErasureStates...)
}
