package core

import (
	"context"
	"time"

	"muster.internal/internal/sys/metrics"
)

// DurationBuckets are few, because every route has its own histogram.
var DurationBuckets = []float64{.005, .025, .1, .5, 2.5, 10}

// ScrapeTimeout bounds the database reads of a scrape. It is below Prometheus's default
// of ten seconds, so that a hung database is reported instead of failing the scrape.
const ScrapeTimeout = 5 * time.Second

// Collect adds f's samples to every scrape. f's context ends after ScrapeTimeout.
func (c *Core) Collect(f func(context.Context, metrics.Scrape)) {
	c.Metrics.MustRegister(metrics.Collector(func(scrape metrics.Scrape) {
		ctx, cancel := context.WithTimeout(context.Background(), ScrapeTimeout)
		defer cancel()
		f(ctx, scrape)
	}))
}
