// Package quorums manages the trust quorums: their policy, their members' reports, and the changes
// that package membership decides on. It never sees a secret or a share.
package quorums

import (
	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/task"
)

// A Service is the feature on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core

	loop quorumLoop
}

// New returns the service, and adds its tasks to c.
func New(c *core.Core) *Service {
	s := &Service{Core: c}
	s.Watcher.Observe(s.wakeMembers)
	s.Tasks.Add(task.Task{
		Name: "quorums", Interval: task.Tick, Run: s.AdvanceQuorums,
		Failure: "cannot advance the trust quorums; will retry",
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
