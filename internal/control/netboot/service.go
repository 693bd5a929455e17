// Package netboot manages network boot: boot records, the boot policy, booters and root passwords.
package netboot

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/task"
)

// A Service manages network boot on one replica of the control plane. It is safe for concurrent use.
type Service struct {
	*core.Core
	images *images.Service

	// feedReads limits the concurrent reads of the change feed that booters follow, in total and for each
	// booter, because one read can load every boot record.
	feedReads *ratelimit.Queue
}

// New returns a Service, and registers its periodic background tasks with c.
func New(c *core.Core, images *images.Service) *Service {
	s := &Service{Core: c, images: images, feedReads: ratelimit.NewQueue(2, 1)}
	s.Tasks.Add(task.Task{
		Name: "boot-traces", Interval: time.Minute, Run: s.IfMayExpire(s.AtNow(s.ExpireTraces)),
		Failure: "cannot prune boot traces; will retry",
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
