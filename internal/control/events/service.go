// Package events serves the audit log: its queries, its verification and archives, the record of refused
// requests, and the event stream.
package events

import (
	"cmp"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/refusal"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/task"
)

// A Service serves the audit log and the event stream on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	auth         *auth.Service
	planning     *planning.Service
	registration *registration.Service
	hardware     *hardware.Service
	nodes        *nodes.Service
	recovery     *recovery.Service

	auditRetention time.Duration
	hub            *eventHub
	refusals       *refusalLog
	refusalCount   *prometheus.CounterVec
}

// New returns the service, and adds its tasks to c. Audit entries are archived after auditRetention, or
// store.DefaultAuditRetention if that is zero.
func New(
	c *core.Core, auditRetention time.Duration, auth *auth.Service, planning *planning.Service,
	registration *registration.Service, hardware *hardware.Service, nodes *nodes.Service,
	recovery *recovery.Service,
) *Service {
	s := &Service{
		Core: c, auth: auth, planning: planning, registration: registration, hardware: hardware,
		nodes: nodes, recovery: recovery,
	}
	s.auditRetention = cmp.Or(auditRetention, store.DefaultAuditRetention)
	s.hub = newEventHub(s)
	s.OnStop(s.hub.close)

	s.refusals = &refusalLog{Aggregator: refusal.NewAggregator()}
	s.refusalCount = promauto.With(c.Metrics).NewCounterVec(prometheus.CounterOpts{
		Name: "muster_refusals_total",
		Help: "Refused requests that the audit log records, by class of caller: anonymous, login (a wrong password for an operator), machine or operator.",
	}, []string{"class"})
	for _, class := range refusal.Classes {
		s.refusalCount.WithLabelValues(string(class)) // export a zero before the first refusal
	}
	s.Tasks.Add(task.Task{
		Name: "refusals", Interval: task.Tick / 2, Run: s.saveDueRefusals,
		DuringRecovery: true, // requests are refused in recovery mode too
		Failure:        "cannot write refused requests to the audit log; will keep counting them and retry",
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
