// Package power controls machines through their BMCs: power, fencing and serial consoles. Package bmc has
// the drivers.
package power

import (
	"net/netip"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/task"
)

// A Service is the feature on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	netboot      *netboot.Service
	planning     *planning.Service
	registration *registration.Service

	allow []netip.Prefix
}

// New returns the service, and adds its tasks to c. allow is as for egress.Resolve.
func New(
	c *core.Core, allow []netip.Prefix, netboot *netboot.Service, planning *planning.Service,
	registration *registration.Service,
) *Service {
	s := &Service{Core: c, netboot: netboot, planning: planning, registration: registration}
	s.allow = allow
	s.Collect(s.collectPower)
	s.Tasks.Add(task.Task{
		Name: "bmcs", Interval: task.Tick, Run: s.callDueBMCs,
		Failure: "cannot load the BMCs that are due; will retry",
	})
	s.Tasks.Add(task.Task{
		Name: "fences", Interval: task.Tick, Run: s.AtNow(s.EnforceFences),
		Failure: "cannot fence expunged machines; will retry",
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
