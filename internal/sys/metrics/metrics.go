// Package metrics holds the Prometheus setup that musterd and muster-booter share.
//
// Every label must have a bounded set of values that the code defines. A node, MAC
// address, path or other string from a caller is never a label value.
package metrics

import (
	"log/slog"
	"net/http"
	"runtime"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"muster.internal/internal/sys/safego"
)

// NewRegistry returns a registry with the Go runtime and process metrics, and the
// metric PREFIX_build_info.
func NewRegistry(prefix, version string) *prometheus.Registry {
	build := prometheus.NewGauge(prometheus.GaugeOpts{Name: prefix + "_build_info", Help: "Always 1. The labels give the version of the program.",
		ConstLabels: prometheus.Labels{"version": version, "goversion": runtime.Version()}})
	build.Set(1)
	r := prometheus.NewRegistry()
	//lint:ignore SA1019 The replacement, package collectors, would link database/sql into the booter.
	r.MustRegister(build, prometheus.NewGoCollector(), prometheus.NewProcessCollector(prometheus.ProcessCollectorOpts{}))
	return r
}

// maxConcurrentScrapes leaves room for a few Prometheus servers. Further scrapes get
// status 503.
const maxConcurrentScrapes = 8

// Handler serves the metrics of r.
func Handler(r *prometheus.Registry, log *slog.Logger) http.Handler {
	return promhttp.HandlerFor(r, promhttp.HandlerOpts{
		MaxRequestsInFlight: maxConcurrentScrapes,
		ErrorLog:            slog.NewLogLogger(log.Handler(), slog.LevelWarn),
	})
}

// A Family describes a metric whose values are read when it is scraped.
type Family struct {
	desc *prometheus.Desc
	kind prometheus.ValueType
}

// Gauge describes a gauge with the given label names.
func Gauge(name, help string, labels ...string) Family {
	return Family{prometheus.NewDesc(name, help, labels, nil), prometheus.GaugeValue}
}

// Counter describes a counter with the given label names.
func Counter(name, help string, labels ...string) Family {
	return Family{prometheus.NewDesc(name, help, labels, nil), prometheus.CounterValue}
}

// A Scrape receives the samples of one scrape.
type Scrape chan<- prometheus.Metric

// Add adds a sample. It takes one value for each of f's labels.
func (s Scrape) Add(f Family, value float64, labels ...string) {
	m, err := prometheus.NewConstMetric(f.desc, f.kind, value, labels...)
	if err != nil {
		m = prometheus.NewInvalidMetric(f.desc, err)
	}
	s <- m
}

// AddBool adds a sample whose value is 1 or 0.
func (s Scrape) AddBool(f Family, value bool, labels ...string) {
	if value {
		s.Add(f, 1, labels...)
	} else {
		s.Add(f, 0, labels...)
	}
}

// A Collector is a function that runs for every scrape. Unlike
// prometheus.CollectorFunc, it does not also run when it is registered.
type Collector func(Scrape)

// Describe implements prometheus.Collector.
func (Collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector. The registry calls it in a goroutine of its own.
func (c Collector) Collect(out chan<- prometheus.Metric) { safego.Do(func() { c(out) }) }

// AddCounts adds a sample for each state in counts, with the state as its label. The variadic
// arguments list the states that must always appear. Each of them that is missing from the map gets a
// sample of 0, so that a series does not vanish when its count drops to zero.
func AddCounts[S ~string](s Scrape, f Family, counts map[string]int, states ...S) {
	for state, n := range counts {
		s.Add(f, float64(n), state)
	}
	for _, state := range states {
		if _, counted := counts[string(state)]; !counted {
			s.Add(f, 0, string(state))
		}
	}
}
