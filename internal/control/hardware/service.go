// Package hardware manages the hardware of machines: disks with their pools and health, inventories,
// firmware minimums, hardware faults, and the comparison of machines of the same model.
package hardware

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/task"
)

// A Service manages machines' hardware on one replica of the control plane. It is safe for concurrent use.
type Service struct {
	*core.Core
	planning *planning.Service

	comparisons comparisonCache
}

// New returns a Service, and registers its periodic background tasks with c.
func New(c *core.Core, planning *planning.Service) *Service {
	s := &Service{Core: c, planning: planning, comparisons: comparisonCache{lock: make(chan struct{}, 1)}}
	s.Tasks.Add(task.Task{
		Name: "disk-verdicts", Interval: time.Minute, Run: s.AtNow(s.ExpireDiskVerdicts),
		Failure: "cannot expire old verdicts on disks; will retry",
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
