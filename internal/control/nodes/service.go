// Package nodes manages the members of the fleet: their policy, settings and workload claims, and their
// removal, expunge and fencing.
package nodes

import (
	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/erasure"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/quorums"
)

// A Service manages the fleet's nodes in one musterd process. It is safe for concurrent use.
type Service struct {
	*core.Core
	auth     *auth.Service
	netboot  *netboot.Service
	quorums  *quorums.Service
	planning *planning.Service
	power    *power.Service
	erasure  *erasure.Service

	grace leaseGrace
}

// New returns the service.
func New(
	c *core.Core, auth *auth.Service, netboot *netboot.Service, quorums *quorums.Service, planning *planning.Service,
	power *power.Service, erasure *erasure.Service,
) *Service {
	return &Service{Core: c, auth: auth, netboot: netboot, quorums: quorums, planning: planning, power: power, erasure: erasure}
}

// Operations is a Service bound to one API caller. It has the methods that need to know who is calling.
type Operations struct {
	*Service
	by api.Caller
}

// As binds the service to the given caller, whose request must already have been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
