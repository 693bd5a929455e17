// Package apply makes the fleet match a configuration in one transaction, and exports the configuration.
package apply

import (
	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/planning"
)

// A Service applies and exports fleet configurations within one musterd process. It is safe for concurrent use.
type Service struct {
	*core.Core
	planning *planning.Service
	delivery *delivery.Service
	previews *pacer // for the previews of callers who may not write
}

// New returns the service.
func New(c *core.Core, p *planning.Service, d *delivery.Service) *Service {
	return &Service{Core: c, planning: p, delivery: d, previews: newPacer()}
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
