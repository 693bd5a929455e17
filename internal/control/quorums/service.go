// Package quorums manages the trust quorums: their policy, their members' reports, and the changes
// that the Go package named membership decides on. A trust quorum is a group of nodes that hold shares
// of the secret from which their disk keys derive. This package never sees that secret or a share.
package quorums

import (
	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/task"
)

// A Service manages the trust quorums from one replica of musterd. It is safe for concurrent use.
type Service struct {
	*core.Core

	loop quorumLoop
}

// New returns the service, and adds its tasks to c.
func New(c *core.Core) *Service {
	s := &Service{Core: c}
	s.Watcher.Observe(s.wakeMembers)
	s.Tasks.Add(task.Task{
		Name: "quorums", Interval: task.Tick, Run: s.AdvanceQuorums, OneSuffices: true,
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
