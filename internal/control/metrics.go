package control

import (
	"context"
	"net/http"
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lag"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sys/metrics"
)

// replicaMetrics counts what this replica does. The state of the fleet, which is the same
// on every replica, is exported by package status.
type replicaMetrics struct {
	handler http.Handler

	requests        *prometheus.CounterVec
	requestDuration *prometheus.HistogramVec
	transitions     *prometheus.CounterVec
	isTransition    map[string]bool // the set of audit actions that the metric transitions counts
	auditEntries    prometheus.Counter
	commitDuration  prometheus.Histogram
	commitFailures  prometheus.Counter
	commitRetries   prometheus.Counter
	lockWait        prometheus.Counter
}

func newReplicaMetrics(c *Control) *replicaMetrics {
	c.Core.Collect(c.collectReplica)
	add := promauto.With(c.Core.Metrics)
	m := &replicaMetrics{
		handler: metrics.Handler(c.Core.Metrics, c.cfg.Log),
		requests: add.NewCounterVec(prometheus.CounterOpts{Name: "muster_api_requests_total",
			Help: "Finished API requests, by route pattern and status code."}, []string{"route", "code"}),
		requestDuration: add.NewHistogramVec(prometheus.HistogramOpts{Name: "muster_api_request_duration_seconds", Buckets: core.DurationBuckets,
			Help: "Duration of API requests, without long polls, streams and uploads."}, []string{"route"}),
		transitions: add.NewCounterVec(prometheus.CounterOpts{Name: "muster_transitions_total",
			Help: "Lifecycle transitions that this replica committed. The event stream calls them OBJECT.EVENT."}, []string{"object", "event"}),
		isTransition: map[string]bool{},
		auditEntries: add.NewCounter(prometheus.CounterOpts{Name: "muster_audit_entries_total",
			Help: "Audit entries that this replica committed."}),
		commitDuration: add.NewHistogram(prometheus.HistogramOpts{Name: "muster_database_commit_duration_seconds", Buckets: core.DurationBuckets,
			Help: "Time to run and commit one batch of write transactions."}),
		commitFailures: add.NewCounter(prometheus.CounterOpts{Name: "muster_database_commit_failures_total",
			Help: "Write transactions that failed because of the database."}),
		commitRetries: add.NewCounter(prometheus.CounterOpts{Name: "muster_database_commit_retries_total",
			Help: "Batches of write transactions that were run again after a conflict with another process."}),
		lockWait: add.NewCounter(prometheus.CounterOpts{Name: "muster_database_lock_wait_seconds_total",
			Help: "Time that this replica's writer waited for its turn to write."}),
	}
	m.addTransitions()
	return m
}

// addTransitions selects the audit actions that muster_transitions_total counts. The list is fixed because
// other actions can contain a name that a module chose, which would make the label values unbounded. Each
// series is created at zero, because PromQL's increase() misses the first increment of a new series.
func (m *replicaMetrics) addTransitions() {
	add := func(object, action string) {
		m.isTransition[action] = true
		m.transitions.WithLabelValues(objectKind(object), action)
	}
	for _, e := range lifecycle.Events() {
		add(string(e.Subject), string(e.Event))
	}
	for _, s := range api.PlacementStates {
		add("placement", store.ActionPlacement(s))
	}
	for _, s := range api.MigrationStates {
		add("placement", planning.ActionMigration(s))
	}
	for _, action := range planning.RolloutActions {
		add("rollout", action)
	}
	add("node", "outage_began")
	add("node", "outage_ended")
}

// objectKind returns the kind of object that an audit subject names: "node" for both
// "node/ID" and "nodes".
func objectKind(subject string) string {
	kind, _, _ := strings.Cut(subject, "/")
	return strings.TrimSuffix(kind, "s")
}

func (m *replicaMetrics) observeRequest(r httpapi.RequestStats) {
	m.requests.WithLabelValues(r.Route, strconv.Itoa(r.Status)).Inc()
	if !r.OpenEnded {
		m.requestDuration.WithLabelValues(r.Route).Observe(r.Took.Seconds())
	}
}

func (m *replicaMetrics) observeCommit(s db.CommitStats) {
	m.commitDuration.Observe(s.Took.Seconds())
	m.commitRetries.Add(float64(s.Retries))
	m.lockWait.Add(s.Waited.Seconds())
	if s.Failed {
		m.commitFailures.Inc()
	}
	m.auditEntries.Add(float64(len(s.Audited)))
	for _, change := range s.Audited {
		if m.isTransition[change.Action] {
			m.transitions.WithLabelValues(objectKind(change.Subject), change.Action).Inc()
		}
	}
}

var (
	databaseUp = metrics.Gauge("muster_database_up",
		"1 if the database responds and accepts writes, and the state directory has free space. /readyz also checks the image storage.")
	databaseSize        = metrics.Gauge("muster_database_size_bytes", "Size of the database, including the space of deleted rows, which it reuses.")
	databasePending     = metrics.Gauge("muster_database_pending_writes", "Write transactions that are queued or running.")
	databaseConnections = metrics.Gauge("muster_database_connections_in_use", "Connections of the read pool that are in use.")
	agentConnections    = metrics.Gauge("muster_agent_connections", "Agents that have a long poll open on this replica.")
	openConnections     = metrics.Gauge("muster_connections",
		"Open connections, by state: connecting (before the TLS handshake), anonymous or authenticated.", "state")
	evictedConnections = metrics.Counter("muster_connections_evicted_total",
		"Connections that were closed because a budget was exceeded, by state.", "state")
	lagGauge = metrics.Gauge("muster_lag_seconds", "How far this replica is behind, or 0, by cause: "+
		"stalled (it or its database did not respond), queue (agents wait for their turn) or planning (a pass is slow).", "cause")
	archivedEntries  = metrics.Gauge("muster_audit_archived_entries", "Audit entries that have moved from the database to archives.")
	clockOffsetGauge = metrics.Gauge("muster_clock_offset_seconds",
		"How far the system clock has been set ahead of this replica's own time since it started. It is negative after a step back.")
	lastBackupGauge = metrics.Gauge("muster_last_backup_timestamp_seconds",
		"When `musterd backup` last succeeded, as Unix time, or 0 if the audit log records no backup.")
	certificateExpiry = metrics.Gauge("muster_certificate_expiry_timestamp_seconds",
		"When a certificate expires, as Unix time: ca, server (which musterd renews four months ahead), and site if --tls-cert is set.", "certificate")
)

// collectReplica adds this replica's gauges to a scrape. It leaves out a value that cannot be read from
// the database.
func (c *Control) collectReplica(ctx context.Context, s metrics.Scrape) {
	delays := map[lag.Cause]float64{}
	for _, p := range c.Core.Presence.Lag.Own(c.Core.Now()) {
		delays[p.Cause] = p.Delay.Seconds()
	}
	for _, cause := range lag.Causes {
		s.Add(lagGauge, delays[cause], string(cause))
	}
	s.Add(databasePending, float64(c.Core.Store.PendingWrites()))
	s.Add(databaseConnections, float64(c.Core.Store.ConnectionsInUse()))
	s.AddBool(databaseUp, c.databaseReady(ctx) == nil)
	if size, err := c.Core.Store.Size(ctx); err == nil {
		s.Add(databaseSize, float64(size))
	}
	s.Add(agentConnections, float64(c.Core.Presence.CountPolling()))
	for _, p := range c.conns.Stats() {
		s.Add(openConnections, float64(p.Open), p.State)
		s.Add(evictedConnections, float64(p.Evicted), p.State)
	}
	if a, err := c.Core.Store.NewestArchive(ctx); err == nil {
		s.Add(archivedEntries, float64(a.Last))
	}
	s.Add(clockOffsetGauge, c.Core.Clock.Offset().Seconds())
	if at, err := c.Core.Store.LastBackup(ctx); err == nil {
		s.Add(lastBackupGauge, float64(max(at.Unix(), 0)))
	}
	ca, server := c.Core.Authority.Expiry()
	s.Add(certificateExpiry, float64(ca.Unix()), "ca")
	s.Add(certificateExpiry, float64(server.Unix()), "server")
	if c.Core.SiteCert != nil {
		s.Add(certificateExpiry, float64(c.Core.SiteCert.Leaf().NotAfter.Unix()), "site")
	}
}
