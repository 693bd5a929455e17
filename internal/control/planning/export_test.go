package planning

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"muster.internal/api"
)

func (s *Service) Loop() *planLoop { return s.loop }

func (s *Service) SetReport(r api.PlanReport) { s.loop.setReport(r) }

// Step runs the planner's task once, at a time of the monotonic clock.
func (s *Service) Step(ctx context.Context, now time.Time) error { return s.loop.runOrFollow(ctx, now) }

// IsReplaced reports whether the running pass has noticed a takeover.
func (s *Service) IsReplaced() bool { return s.loop.replaced.Load() }

// Counts holds the values of the service's counters.
type Counts struct{ Stored, Discarded, Rows, Takeovers int }

func (s *Service) Counts() Counts {
	value := func(c prometheus.Counter) int {
		r := prometheus.NewRegistry()
		r.MustRegister(c)
		families, _ := r.Gather()
		return int(families[0].GetMetric()[0].GetCounter().GetValue())
	}
	return Counts{
		value(s.publications.WithLabelValues(publicationStored)), value(s.publications.WithLabelValues(publicationDiscarded)),
		value(s.rowsRead), value(s.takeovers),
	}
}

var LoopInput = (*planLoop).buildInput
