// Package expiry runs the control plane's periodic cleanup. It expires whatever has passed its deadline,
// on behalf of the other services, and deletes the database rows that are past their retention period.
package expiry

import (
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"muster.internal/internal/control/core"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/events"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/task"
)

// A Service runs expiry and retention on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	netboot      *netboot.Service
	registration *registration.Service
	nodes        *nodes.Service
	delivery     *delivery.Service
	events       *events.Service

	ticking    sync.Mutex // keeps Tick from returning while another Tick is still running
	prunedRows *prometheus.CounterVec
}

// New returns the service, and adds its tasks to c.
func New(
	c *core.Core, netboot *netboot.Service, registration *registration.Service, nodes *nodes.Service,
	delivery *delivery.Service, events *events.Service,
) *Service {
	s := &Service{
		Core: c, netboot: netboot, registration: registration, nodes: nodes, delivery: delivery,
		events: events,
	}
	s.prunedRows = promauto.With(c.Metrics).NewCounterVec(prometheus.CounterOpts{
		Name: "muster_pruned_rows_total",
		Help: "Rows that this replica's hourly retention run deleted, by table.",
	}, []string{"table"})
	for _, table := range prunedTables() {
		s.prunedRows.WithLabelValues(table) // export a zero before the first deletion
	}
	failures := promauto.With(c.Metrics).NewCounter(prometheus.CounterOpts{
		Name: "muster_retention_failures_total",
		Help: "Hourly runs that could not archive old audit entries or delete old rows.",
	})

	s.Tasks.Add(task.Task{
		Name: "expiry", Interval: task.Tick, Run: s.Tick, OneSuffices: true,
		Failure: "cannot expire overdue state; will retry",
	})
	s.Tasks.Add(task.Task{
		Name: "retention", Run: s.ApplyRetention, Wait: newRetentionWait(), OnFailure: failures.Inc,
		Failure: "cannot archive or delete old records; will retry in about an hour",
	})
	return s
}
