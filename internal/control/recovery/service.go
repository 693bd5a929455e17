// Package recovery stores recovery mode, which the control plane enters when its database has
// been reverted to an older state, as by restoring a backup. The package also repeats the revocations of
// access that the database lost.
package recovery

import (
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/task"
	"muster.internal/internal/domain/clock"
)

// A Service detects rollbacks of the database and faults of the clock on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	replicas *replicas.Service
	keys     *keys.Service
	planning *planning.Service
	delivery *delivery.Service

	local *localHistory // nil until OpenLocalHistory

	checkingClock sync.Mutex // guards the next two fields
	clockSavedAt  time.Time
	loggedDoubt   clock.Cause
}

// New returns the service, and adds its tasks to c.
func New(c *core.Core, replicas *replicas.Service, keys *keys.Service, planning *planning.Service, delivery *delivery.Service) *Service {
	s := &Service{Core: c, replicas: replicas, keys: keys, planning: planning, delivery: delivery}
	s.Tasks.Add(task.Task{
		Name: "checkpoint", Interval: task.Tick, Run: s.saveLocalHistory,
		DuringRecovery: true, // revocations made in recovery mode must not be lost either
		Failure:        "cannot save a checkpoint in the state directory; will retry",
	})
	if !c.Clock.Simulated() {
		s.Tasks.Add(task.Task{
			Name: "clock", Interval: clockCheckInterval, Run: s.CheckClock, AtStart: true,
			DuringRecovery: true, // otherwise the time in recovery mode would count as downtime, and make the clock seem wrong
			Failure:        "cannot check the clock against the database; will retry",
		})
	}
	return s
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
