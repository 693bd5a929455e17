// Package planning runs the planner, and manages its input and output: modules, blueprints, placements,
// rollouts and the disruption budget.
package planning

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/software"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/task"
)

// A Service runs the planner and serves its operations on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	netboot  *netboot.Service
	software *software.Service
	rehearse RehearseFunc
	// ControlOwnRollout changes a node's own declaration for an operator's event on its rollout. Package delivery sets it.
	ControlOwnRollout func(*store.Tx, api.Rollout, api.Event) error

	loop         *planLoop
	planDuration prometheus.Histogram
	planFailures *prometheus.CounterVec
	publications *prometheus.CounterVec
	rowsRead     prometheus.Counter
	takeovers    prometheus.Counter
}

// A RehearseFunc runs an API request as a dry run, on behalf of the caller in ctx. It returns the error
// with which the request would be refused, or nil.
type RehearseFunc func(ctx context.Context, r api.Request) error

// New returns the service, and adds its tasks to c.
func New(c *core.Core, netboot *netboot.Service, software *software.Service, rehearse RehearseFunc) *Service {
	s := &Service{Core: c, netboot: netboot, software: software, rehearse: rehearse}
	s.loop = newPlanLoop(s)
	if c.Store.ReadPlannerInput == nil { // one reader serves all services of a store
		c.Store.ReadPlannerInput = s.NewFleetReader().readUncommitted
	}
	s.planDuration = promauto.With(c.Metrics).NewHistogram(prometheus.HistogramOpts{
		Name: "muster_planner_duration_seconds", Buckets: core.DurationBuckets,
		Help: "Time to read the fleet and plan. Passes that are skipped because nothing changed do not count.",
	})
	s.planFailures = promauto.With(c.Metrics).NewCounterVec(prometheus.CounterOpts{
		Name: "muster_planner_failures_total",
		Help: "Planning passes that ended with an error, or whose plan violated an invariant and was discarded.",
	}, []string{"reason"})
	s.planFailures.WithLabelValues(planFailedInvalid) // creates the series, so that it is exported as 0
	s.publications = promauto.With(c.Metrics).NewCounterVec(prometheus.CounterOpts{
		Name: "muster_planner_publications_total",
		Help: "Declarations that this replica rendered for publishing: " +
			"stored, or discarded because another replica or a newer plan was first.",
	}, []string{"result"})
	s.publications.WithLabelValues(publicationStored)
	s.publications.WithLabelValues(publicationDiscarded)
	s.rowsRead = promauto.With(c.Metrics).NewCounter(prometheus.CounterOpts{
		Name: "muster_planner_rows_read_total",
		Help: "Database rows that this replica read as the planner's input, also for previews and the fleet status.",
	})
	s.takeovers = promauto.With(c.Metrics).NewCounter(prometheus.CounterOpts{
		Name: "muster_planner_takeovers_total",
		Help: "Planning passes that this replica ran because the one that planned last did not go on.",
	})

	s.Tasks.Add(task.Task{
		Name: "planner", Run: s.loop.run, Wait: s.loop.wait, AtStart: true,
		OnFailure: s.planFailures.WithLabelValues(planFailedError).Inc,
		Failure:   "planning failed; will retry",
	})
	s.Tasks.Add(task.Task{
		Name: "recurring_patch", Interval: recurringPatchInterval,
		Run:     func(ctx context.Context) error { return s.PatchInWindow(ctx, s.Now()) },
		Failure: "cannot start the patch rollout of this maintenance window; will retry",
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

// Values of the label "reason" of muster_planner_failures_total.
const (
	planFailedError   = "error"
	planFailedInvalid = "invalid_plan"
)

// Values of the label "result" of muster_planner_publications_total.
const (
	publicationStored    = "stored"
	publicationDiscarded = "discarded"
)
