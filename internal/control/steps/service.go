// Package steps runs operators' own programs (steps) on machines that await setup. The orders and reports
// travel as those of a burn-in do.
package steps

import (
	"muster.internal/api"
	"muster.internal/internal/control/core"
)

// A Service manages steps on one replica of the control plane. It is safe for concurrent use.
type Service struct {
	*core.Core
}

// New returns the service.
func New(c *core.Core) *Service { return &Service{Core: c} }

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
