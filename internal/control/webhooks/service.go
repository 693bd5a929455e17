// Package webhooks sends audit entries to webhooks.
//
// Each webhook has a position in the audit log. QueueWebhookEvents turns the entries after that
// position into queued deliveries. The queue's length is limited, and further events wait in the
// log, so an outage of the receiver costs no more storage and loses no event. A replica takes a
// lease on the webhook for each attempt to send, so a receiver gets one request at a time.
// Queuing and sending events write no audit entries, and so cannot cause further events.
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
	// Create both series at zero, so that they are exported before the first attempt.
	s.webhookAttempts.WithLabelValues(webhookSuccess)
	s.webhookAttempts.WithLabelValues(webhookFailure)

	s.Tasks.Add(task.Task{
		Name: "webhooks", Interval: task.Tick, Run: task.PerKey(s.Tasks, s.findDue, s.work),
		DuringRecovery: true, // receivers must learn of recovery mode; findDue withholds the calls of modules' hooks in that mode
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
