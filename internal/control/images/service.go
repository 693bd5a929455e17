// Package images manages boot images and the agent's packages, and the blobs that hold their files.
package images

import (
	"muster.internal/api"
	"muster.internal/internal/control/core"
)

// A Service manages images, agent packages and their blobs in one musterd process. It is safe for
// concurrent use.
type Service struct {
	*core.Core
}

// New returns the service.
func New(c *core.Core) *Service {
	return &Service{Core: c}
}

// Operations is a Service bound to one API caller. It has the methods that need to know who is calling.
type Operations struct {
	*Service
	by api.Caller
}

// As binds the service to the given caller, whose request must already have been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
