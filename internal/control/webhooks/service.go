// Package webhooks sends audit entries to webhooks.
//
// Each webhook has a position in the audit log. QueueWebhookEvents turns the entries after it
// into deliveries, up to a limit, so an outage of the receiver costs no storage and loses no
// event. A replica leases the webhook for each attempt, so a receiver gets one request at a
// time. Queuing and sending events write no audit entries, and so cannot cause further events.
//
// The calls of modules' on_expunge hooks use the same queue; see QueueHookCall.
package webhooks

import (
	"net/netip"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/egress"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/task"
)

// A Service manages webhooks and sends their events on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	secrets *secrets.Service

	sender          *egress.Sender
	webhookAttempts *prometheus.CounterVec
}

// New returns the service, and adds its tasks to c. allow lists the otherwise forbidden networks, such as
// loopback, that webhooks may connect to.
func New(c *core.Core, allow []netip.Prefix, secrets *secrets.Service) *Service {
	s := &Service{Core: c, secrets: secrets}
	s.sender = egress.NewSender(allow, "--webhook-allow")
	s.OnStop(s.sender.Close)
	s.webhookAttempts = promauto.With(c.Metrics).NewCounterVec(prometheus.CounterOpts{
		Name: "muster_webhook_attempts_total",
		Help: "Attempts to deliver an event to a webhook, by result: success or failure.",
	}, []string{"result"})
	s.webhookAttempts.WithLabelValues(webhookSuccess)
	s.webhookAttempts.WithLabelValues(webhookFailure)

	s.Tasks.Add(task.Task{
		Name: "webhooks", Interval: task.Tick, Run: task.PerKey(s.Tasks, s.findDue, s.work),
		DuringRecovery: true, // receivers must learn of recovery mode; findDue holds back hook calls
		Failure:        "cannot load webhooks; will retry",
	})
	s.Tasks.Add(task.Task{
		Name: "webhook-history", Interval: time.Minute, Run: s.IfMayExpire(s.AtNow(s.PurgeWebhookDeliveries)),
		Failure: "cannot purge old webhook deliveries; will retry",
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
