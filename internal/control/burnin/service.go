// Package burnin starts burn-ins, which test a machine's memory and disks under load. It records their
// results, and compares the measured speeds among machines of the same model.
package burnin

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/task"
	"muster.internal/internal/sys/metrics"
)

// A Service manages burn-ins on one replica of the control plane. It is safe for concurrent use.
type Service struct {
	*core.Core
}

// New returns the service, and adds its tasks to c.
func New(c *core.Core) *Service {
	s := &Service{Core: c}
	s.Collect(s.collectBurnIns)
	s.Tasks.Add(task.Task{
		Name: "burn-in-policy", Interval: task.Tick, Run: s.AtNow(s.StartPolicyBurnIns), OneSuffices: true,
		Failure: "cannot start the burn-ins that the boot policy asks for; will retry",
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

var (
	burnInsGauge = metrics.Gauge("muster_burn_ins", "Machines by the state of their newest burn-in.", "state")
	countQuery   = db.Define("burn-ins/count", `SELECT state, COUNT(*) FROM burn_ins GROUP BY state`)
)

func (s *Service) collectBurnIns(ctx context.Context, scrape metrics.Scrape) {
	counts, err := db.Load(ctx, s.Read, "counting burn-ins", func(r *db.ReadTx) (map[string]int, error) {
		return db.Map[string, int](r, countQuery)
	})
	if err != nil {
		return // the metric muster_database_up reports a failure of the database
	}
	metrics.AddCounts(scrape, burnInsGauge, counts, api.BurnInStates...)
}
