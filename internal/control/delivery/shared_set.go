package delivery

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/sys/safego"
)

// sharedRetryWait is how long a poll waits, instead of linkWait, if the agent could not load the DNS zone or
// the overlay's peer list. The agent retries the load between two polls, so its polls must be short.
const sharedRetryWait = 10 * time.Second

// The placements of a rollout's batch return to DNS over a few seconds, and each version of the zone costs a
// response to every node. So polls are not woken for the first of those placements until the last one is back,
// the zone changes in another way, or a time has passed that grows with the fleet.
const (
	collectTimePerNode = 5 * time.Millisecond
	maxCollectTime     = 5 * time.Second
)

// A sharedCache holds the target blueprint's DNS zone and its list of overlay peers, so that agents' polls
// can deliver them without a database query. These two are called shared sets.
type sharedCache struct {
	view    atomic.Pointer[sharedView]
	loading sync.Mutex
	sent    *prometheus.CounterVec
}

// A sharedView is the content of a sharedCache for one blueprint. It is immutable.
type sharedView struct {
	target   string    // the blueprint's ID
	loadedAt time.Time // a time after the blueprint was committed
	logs     map[string]shared.Log
	readers  blueprint.SharedReaders
	// withdrawing is set while a DNS record has been removed from the zone, and the planner waits for the
	// DNS servers to load the zone without it.
	withdrawing bool
	zone        *api.DNSZone
	outdated    chan struct{} // closed to tell the polls that the DNS zone or the peer list has a newer version
}

// Values of the label "kind" of muster_shared_updates_total.
const (
	sentDifference = "difference"
	sentSnapshot   = "snapshot"
)

func newSharedCache(metrics prometheus.Registerer) *sharedCache {
	c := &sharedCache{sent: promauto.With(metrics).NewCounterVec(prometheus.CounterOpts{
		Name: "muster_shared_updates_total",
		Help: "Updates of the DNS zone and the overlay's peers that this replica has sent to agents.",
	}, []string{"set", "kind"})}
	for _, name := range resource.SharedSets {
		c.sent.WithLabelValues(name, sentDifference)
		c.sent.WithLabelValues(name, sentSnapshot)
	}
	c.view.Store(&sharedView{outdated: make(chan struct{})})
	return c
}

// loadShared loads the DNS zone and the overlay's peer list of the current target blueprint into s.shared.
// It does nothing if the argument target is the ID of the blueprint that is already cached.
func (s *Service) loadShared(ctx context.Context, target string) error {
	c := s.shared
	if c.view.Load().target == target {
		return nil
	}
	c.loading.Lock()
	defer c.loading.Unlock()
	was := c.view.Load()
	if was.target == target {
		return nil
	}
	_, b, err := s.planning.LoadTarget(ctx)
	if err != nil {
		return err
	}
	if b == nil || b.ID == was.target {
		return nil
	}
	c.load(b)
	return nil
}

// load replaces the cache's content with that of b, and wakes the agents' waiting polls if the zone or the
// list has a new version. The caller holds c.loading.
func (c *sharedCache) load(b *api.Blueprint) {
	was := c.view.Load()
	next := &sharedView{
		target:   b.ID,
		loadedAt: time.Now(),
		logs:     map[string]shared.Log{},
		readers:  blueprint.NewSharedReaders(b),
		zone:     b.DNS,
		outdated: was.outdated,
	}
	next.withdrawing = b.DNS != nil && slices.ContainsFunc(b.DNS.Records, func(r api.DNSRecord) bool {
		return r.Withdrawal != nil && r.Withdrawal.ConfirmedAt.IsZero()
	})
	var changed []string
	for name, v := range b.Shared {
		log := was.logs[name]
		if log.Version() != v.Version {
			log = log.Append(shared.New(v.Version, blueprint.SharedEntries(b, name)))
			changed = append(changed, name)
		}
		next.logs[name] = log
	}
	c.view.Store(next)
	if slices.Equal(changed, []string{resource.SharedZone}) && blueprint.IsPartlyBack(was.zone, b.DNS) {
		safego.After(min(time.Duration(len(b.Nodes))*collectTimePerNode, maxCollectTime), func() {
			c.loading.Lock()
			defer c.loading.Unlock()
			if c.view.Load().outdated == was.outdated { // otherwise the polls have been woken since
				c.wakePolls()
			}
		})
	} else if len(changed) > 0 {
		c.wakePolls()
	}
}

// wakePolls makes the waiting polls compare their agents' copies with the cache. The caller holds c.loading.
func (c *sharedCache) wakePolls() {
	was := c.view.Load()
	next := *was
	next.outdated = make(chan struct{})
	c.view.Store(&next)
	close(was.outdated)
}

// followTarget updates the cached DNS zone and overlay peer list if the audit entries announce a new target
// blueprint.
func (s *Service) followTarget(ctx context.Context, entries []api.AuditEntry) {
	for _, e := range slices.Backward(entries) {
		if id, ok := planning.NewTarget(e); ok {
			if s.loadShared(ctx, id) != nil {
				s.Watcher.WakeAll() // each poll tries again, and reports the error
			}
			return
		}
	}
}

// sharedUpdates returns an update for each shared set (the DNS zone or the overlay's peer list) that the
// node's declaration uses, if the agent's copy is behind. It must not query the database, because a new
// version of a set wakes the polls of the whole fleet.
func (q *Poll) sharedUpdates() (all []api.SharedUpdate) {
	c := q.service.shared
	v := c.view.Load()
	q.sharedOutdated = v.outdated
	for _, name := range resource.SharedSets {
		log := v.logs[name]
		u, needed := log.Update(name, q.request.Shared.Of(name).SharedVersion)
		if !needed || !v.readers.Includes(q.by.NodeID, name) {
			continue
		}
		// Withhold a version that was made before the database was restored from a backup. It may contain
		// a peer that was revoked after the backup, and that the planner has not removed again yet.
		if log.Version() < shared.FirstVersion(q.service.History.Incarnation()) {
			continue
		}
		kind := sentDifference
		if u.Base == "" {
			kind = sentSnapshot
		}
		c.sent.WithLabelValues(name, kind).Inc()
		all = append(all, u)
	}
	return all
}

// saveZoneVersionIfAwaited arranges for the version of the DNS zone that the node has loaded to be written to
// the database with the next batch of connection states. It does so only while a DNS record is being removed
// and replicas share the database, because the planner of another replica may then be waiting to see that
// version. At other times, loading a zone causes no write.
func (q *Poll) saveZoneVersionIfAwaited() {
	if q.service.Shared() && q.service.shared.view.Load().withdrawing {
		q.handle.SaveZoneSoon()
	}
}
