// Package grants gives nodes their own accounts at providers, such as PostgreSQL servers, and revokes them.
// A grant is the record of one such account. Package provider has the drivers.
package grants

import (
	"net/netip"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/task"
)

// Config holds the settings of the service.
type Config struct {
	// Provider creates the driver for a provider. If it is nil, provider.New is used.
	Provider func(kind api.ProviderKind, url string) (provider.Provider, error)
	Allow    []netip.Prefix // see egress.NewSender
}

// A Service manages providers and grants on one replica of musterd. It is safe for concurrent use.
type Service struct {
	*core.Core
	cfg      Config
	planning *planning.Service

	sender *egress.Sender
}

// New returns the service, and adds its tasks to c.
func New(c *core.Core, cfg Config, planning *planning.Service) *Service {
	s := &Service{Core: c, cfg: cfg, planning: planning}
	s.sender = egress.NewSender(cfg.Allow, "--provider-allow")
	s.OnStop(s.sender.Close)
	s.Tasks.Add(task.Task{
		Name: "grant-eligibility", Interval: task.Tick, Run: s.AtNow(s.RevokeIneligibleGrants),
		DuringRecovery: true, // so that the status shows the revocations that wait for recovery mode to end
		Failure:        "cannot find the credentials (grants) to revoke; will retry",
	})
	s.Tasks.Add(task.Task{
		Name: "grants", Interval: task.Tick, Run: task.PerKey(s.Tasks, s.findBatches, s.processGrants),
		Failure: "cannot load pending credentials (grants); will retry",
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
