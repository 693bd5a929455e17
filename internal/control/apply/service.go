// Package apply makes the fleet match a configuration in one transaction, and exports the configuration.
package apply

import (
	"muster.internal/api"
	"muster.internal/internal/control/core"
)

// A Service applies and exports fleet configurations within one musterd process. It is safe for concurrent use.
type Service struct {
	*core.Core
}

// New returns the service.
func New(c *core.Core) *Service {
	return &Service{Core: c}
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
