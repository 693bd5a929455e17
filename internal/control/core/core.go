// Package core holds what every feature of the control plane is built on: the store, the clock, and
// the parts of a replica that features share.
package core

import (
	"cmp"
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"muster.internal/api"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/feed"
	"muster.internal/internal/control/history"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/task"
	"muster.internal/internal/sys/metrics"
)

// A Core holds the state that all features of one musterd replica share.
type Core struct {
	*store.Store
	Dir     string // the state directory
	Clock   *Clock
	Log     *slog.Logger
	Metrics *prometheus.Registry

	History  *history.Cache
	Presence *presence.Tracker
	Tasks    *task.Scheduler
	Watcher  *feed.Watcher

	// FleetQueue limits how many reports and polls of nodes are handled at once. Operators' requests
	// bypass it.
	FleetQueue *ratelimit.Queue

	SecretLimiter *ratelimit.FailureLimiter // limits the rate of requests with invalid API keys and operator tokens
	reportLimiter *ratelimit.ReportLimiter

	// The following fields are set while the control plane starts, and are zero for offline commands.
	URL       string // the URL at which machines reach this replica
	SiteURL   string // the URL for browsers, if it differs from URL
	Authority *pki.Authority
	SiteCert  *pki.SiteCertificate // nil unless configured
	Blobs     *blob.Storage

	// Views returns an implementation of Views that shows only what the given caller may see.
	Views func(by api.Caller) Views

	Stopping atomic.Bool // the server is ending its connections
	onStop   []func()
}

// Views builds API responses that combine data from several feature packages. Package status
// implements it. Because status imports the feature packages, they can reach it only through this
// interface. Their operations may return such a response, but must not base a decision on it.
type Views interface {
	Node(ctx context.Context, nodeID string) (api.NodeDetail, error)
	Placement(ctx context.Context, id string) (api.PlacementDetail, error)
}

// New returns a Core that uses the store s. The caller must call Stop, and then close s.
func New(s *store.Store, dir string, clock *Clock, log *slog.Logger) *Core {
	c := &Core{
		Store: s, Dir: dir, Clock: clock, Log: log,
		Metrics:       metrics.NewRegistry("muster", api.Build),
		History:       history.New(s, clock.Now),
		Watcher:       feed.NewWatcher(s.DB, log),
		FleetQueue:    ratelimit.NewQueue(ratelimit.FleetSlots, 1),
		SecretLimiter: ratelimit.NewFailureLimiter("invalid keys and tokens", ratelimit.SourceSecretRate, ratelimit.TotalSecretRate),
		reportLimiter: ratelimit.NewReportLimiter(),
	}
	c.Presence = presence.NewTracker(c.History.Opened())
	c.Tasks = task.NewScheduler(c.History.Recovering, log)
	c.Metrics.MustRegister(metrics.Collector(c.Tasks.Collect))
	c.OnStop(c.Watcher.Close)
	return c
}

// OnStop registers f to be called by Stop.
func (c *Core) OnStop(f func()) { c.onStop = append(c.onStop, f) }

// Stop ends the goroutines and connections that requests have started. No request may be running.
func (c *Core) Stop() {
	for _, f := range c.onStop {
		f()
	}
}

// Now returns the control plane's time.
func (c *Core) Now() time.Time { return c.Clock.Now() }

// AtNow adapts f for the task scheduler: the returned function calls f with the current time.
func (c *Core) AtNow(f func(context.Context, time.Time) error) func(context.Context) error {
	return func(ctx context.Context) error { return f(ctx, c.Now()) }
}

// BrowserURL returns the URL at which browsers reach the control plane.
func (c *Core) BrowserURL() string { return cmp.Or(c.SiteURL, c.URL) }

// MarkConnected is a store.LinkFiller: it sets whether n's agent is connected.
func (c *Core) MarkConnected(n *api.Node) { c.Presence.FillLink(c.Now(), n) }

// LimitReports counts a report from a node's agent, or returns an error if the node
// exceeded its rate limit.
func (c *Core) LimitReports(by api.Caller) error { return c.reportLimiter.Take(c.Now(), by.NodeID) }

// DurationBuckets are the bounds of latency histograms, in seconds. There are few, because every route
// has its own histogram.
var DurationBuckets = []float64{.005, .025, .1, .5, 2.5, 10}

// scrapeTimeout bounds the database reads of a scrape. It is below Prometheus's default
// of ten seconds, so that a hung database is reported instead of failing the scrape.
const scrapeTimeout = 5 * time.Second

// Collect adds f's samples to every scrape. f's context ends after scrapeTimeout.
func (c *Core) Collect(f func(context.Context, metrics.Scrape)) {
	c.Metrics.MustRegister(metrics.Collector(func(scrape metrics.Scrape) {
		ctx, cancel := context.WithTimeout(context.Background(), scrapeTimeout)
		defer cancel()
		f(ctx, scrape)
	}))
}
