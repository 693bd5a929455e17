package control

import (
	"context"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/refusal"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sys/metrics"
)

// replicaMetrics counts what this replica does. The state of the fleet, which is the same
// on every replica, is in metrics_fleet.go.
type replicaMetrics struct {
	handler http.Handler

	requests          *prometheus.CounterVec
	requestDuration   *prometheus.HistogramVec
	transitions       *prometheus.CounterVec
	isTransition      map[string]bool // by audit action
	auditEntries      prometheus.Counter
	refusals          *prometheus.CounterVec
	prunedRows        *prometheus.CounterVec
	retentionFailures prometheus.Counter
	commitDuration    prometheus.Histogram
	commitFailures    prometheus.Counter
	planDuration      prometheus.Histogram
	planFailures      *prometheus.CounterVec
	webhookAttempts   *prometheus.CounterVec
}

// durationBuckets are few, because every route has its own histogram.
var durationBuckets = []float64{.005, .025, .1, .5, 2.5, 10}

// Values of the label "reason" of muster_planner_failures_total.
const (
	planFailedError   = "error"
	planFailedInvalid = "invalid_plan"
)

// Values of the label "result" of muster_webhook_attempts_total.
const (
	webhookSuccess = "success"
	webhookFailure = "failure"
)

func newReplicaMetrics(c *Control) *replicaMetrics {
	registry := metrics.NewRegistry("muster", api.Build)
	registry.MustRegister(metrics.Collector(c.collectReplica), metrics.Collector(c.collectFleet), metrics.Collector(c.collectCA), metrics.Collector(c.collectKeyHolders), metrics.Collector(c.collectPower),
		metrics.Collector(c.collectErasures), newDoctorCollector(c))
	add := promauto.With(registry)
	m := &replicaMetrics{
		handler: metrics.Handler(registry, c.log),
		requests: add.NewCounterVec(prometheus.CounterOpts{Name: "muster_api_requests_total",
			Help: "Finished API requests, by route pattern and status code."}, []string{"route", "code"}),
		requestDuration: add.NewHistogramVec(prometheus.HistogramOpts{Name: "muster_api_request_duration_seconds", Buckets: durationBuckets,
			Help: "Duration of API requests, without long polls, streams and uploads."}, []string{"route"}),
		transitions: add.NewCounterVec(prometheus.CounterOpts{Name: "muster_transitions_total",
			Help: "Lifecycle transitions that this replica committed. The event stream calls them OBJECT.EVENT."}, []string{"object", "event"}),
		isTransition: map[string]bool{},
		auditEntries: add.NewCounter(prometheus.CounterOpts{Name: "muster_audit_entries_total",
			Help: "Audit entries that this replica committed."}),
		refusals: add.NewCounterVec(prometheus.CounterOpts{Name: "muster_refusals_total",
			Help: "Refused requests that the audit log records, by class of caller: anonymous, login (a wrong password for an operator), machine or operator."}, []string{"class"}),
		prunedRows: add.NewCounterVec(prometheus.CounterOpts{Name: "muster_pruned_rows_total",
			Help: "Rows that this replica's hourly retention run deleted, by table."}, []string{"table"}),
		retentionFailures: add.NewCounter(prometheus.CounterOpts{Name: "muster_retention_failures_total",
			Help: "Hourly runs that could not archive old audit entries or delete old rows."}),
		commitDuration: add.NewHistogram(prometheus.HistogramOpts{Name: "muster_database_commit_duration_seconds", Buckets: durationBuckets,
			Help: "Time to run and commit one batch of write transactions."}),
		commitFailures: add.NewCounter(prometheus.CounterOpts{Name: "muster_database_commit_failures_total",
			Help: "Write transactions that failed because of the database."}),
		planDuration: add.NewHistogram(prometheus.HistogramOpts{Name: "muster_planner_duration_seconds", Buckets: durationBuckets,
			Help: "Time to read the fleet and plan. Passes that are skipped because nothing changed do not count."}),
		planFailures: add.NewCounterVec(prometheus.CounterOpts{Name: "muster_planner_failures_total",
			Help: "Planning passes that ended with an error, or whose plan violated an invariant and was discarded."}, []string{"reason"}),
		webhookAttempts: add.NewCounterVec(prometheus.CounterOpts{Name: "muster_webhook_attempts_total",
			Help: "Attempts to deliver an event to a webhook, by result: success or failure."}, []string{"result"}),
	}
	m.webhookAttempts.WithLabelValues(webhookSuccess)
	m.webhookAttempts.WithLabelValues(webhookFailure)
	m.planFailures.WithLabelValues(planFailedError)
	m.planFailures.WithLabelValues(planFailedInvalid)
	for _, class := range refusal.Classes {
		m.refusals.WithLabelValues(string(class))
	}
	for _, table := range fleet.PrunedTables() {
		m.prunedRows.WithLabelValues(table)
	}
	m.addTransitions()
	return m
}

// addTransitions selects the audit actions that count as transitions. The others are not
// labeled, because a module can name one. Each series starts at zero, because
// increase() misses the first increment of one that starts at 1.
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
	add("node", "disconnected")
	add("node", "reconnected")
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
	databaseUp          = metrics.Gauge("muster_database_up", "1 if the database responds and accepts writes, and the state directory has free space. /readyz also checks the image storage.")
	databasePending     = metrics.Gauge("muster_database_pending_writes", "Write transactions that are queued or running.")
	databaseConnections = metrics.Gauge("muster_database_connections_in_use", "Connections of the read pool that are in use.")
	agentConnections    = metrics.Gauge("muster_agent_connections", "Agents that have a long poll open on this replica.")
	openConnections     = metrics.Gauge("muster_connections", "Open connections, by state: connecting (before the TLS handshake), anonymous or authenticated.", "state")
	evictedConnections  = metrics.Counter("muster_connections_evicted_total", "Connections that were closed because a budget was exceeded, by state.", "state")
	archivedEntries     = metrics.Gauge("muster_audit_archived_entries", "Audit entries that have moved from the database to archives.")
	clockOffsetGauge    = metrics.Gauge("muster_clock_offset_seconds", "How far the system clock has been set ahead of this replica's own time since it started. It is negative after a step back.")
	lastBackupGauge     = metrics.Gauge("muster_last_backup_timestamp_seconds", "When `musterd backup` last succeeded, as Unix time, or 0 if the audit log records no backup.")
	certificateExpiry   = metrics.Gauge("muster_certificate_expiry_timestamp_seconds", "When a certificate expires, as Unix time: ca, server (which musterd renews four months ahead), and site if --tls-cert is set.", "certificate")
)

// scrapeTimeout bounds the database reads of a scrape. It is below Prometheus's default
// of ten seconds, so that a hung database is reported instead of failing the scrape.
const scrapeTimeout = 5 * time.Second

func (c *Control) collectReplica(s metrics.Scrape) {
	ctx, cancel := context.WithTimeout(context.Background(), scrapeTimeout)
	defer cancel()
	s.Add(databasePending, float64(c.store.PendingWrites()))
	s.Add(databaseConnections, float64(c.store.ConnectionsInUse()))
	s.AddBool(databaseUp, c.databaseReady(ctx) == nil)
	s.Add(agentConnections, float64(c.presence.countPolling()))
	for _, p := range c.conns.Stats() {
		s.Add(openConnections, float64(p.Open), p.State)
		s.Add(evictedConnections, float64(p.Evicted), p.State)
	}
	if a, err := c.store.NewestArchive(ctx); err == nil {
		s.Add(archivedEntries, float64(a.Last))
	}
	s.Add(clockOffsetGauge, c.clockOffset().Seconds())
	if at, err := c.store.LastBackup(ctx); err == nil {
		s.Add(lastBackupGauge, float64(max(at.Unix(), 0)))
	}
	ca, server := c.authority.Expiry()
	s.Add(certificateExpiry, float64(ca.Unix()), "ca")
	s.Add(certificateExpiry, float64(server.Unix()), "server")
	if c.siteCert != nil {
		s.Add(certificateExpiry, float64(c.siteCert.Leaf().NotAfter.Unix()), "site")
	}
}
