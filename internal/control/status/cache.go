package status

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/status"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

const (
	// smallFleet is the largest number of machines for which a request waits until a current snapshot of
	// the fleet is built. In a larger fleet, requests get the cached snapshot.
	smallFleet = 1000
	// CurrentFor is how long a snapshot counts as current if no change is noticed. It is limited
	// because some changes leave no entry in the change feed: connections time out, and agents report
	// to other replicas.
	CurrentFor = time.Second

	// A large fleet's snapshot is rebuilt in the background until statusKeepWarm has passed since the
	// last request. The pause between builds is statusPauseFactor times as long as a build, within the
	// bounds below. A request waits for a build only if the snapshot is older than MaxStatusAge.
	statusKeepWarm    = 5 * time.Minute
	MaxStatusAge      = time.Minute
	minStatusPause    = 2 * time.Second
	maxStatusPause    = 30 * time.Second
	statusPauseFactor = 10

	// maxOperatorChanges limits how many changes one request patches into a large fleet's cached
	// snapshot, so that operators see their changes at once. Further changes appear with the next build.
	maxOperatorChanges = 200
)

// A statusCache holds this replica's snapshot of the fleet, which serves the views for people and resolves
// machines' names. The snapshot is built on demand and shares nothing with the planning loop. It may be
// out of date, so no safety rule may depend on it.
type statusCache struct {
	service    *Service
	SmallFleet int

	ctx  context.Context // ends when the control plane closes
	stop context.CancelFunc
	work sync.WaitGroup

	// Building is the lock that a build holds, and guards the two readers below. It is a channel, so that
	// a caller can stop waiting for it.
	Building chan struct{}
	fleet    *planning.FleetReader
	views    *registration.ViewReader

	latest atomic.Pointer[cachedSnapshot] // nil until the first request

	updating sync.Mutex // keeps concurrent requests from patching the same changes into the snapshot

	// For operators who are limited to some nodes, the map parts caches the subset of the snapshot that
	// each limit allows. partsOf is the snapshot that the subsets were taken from. See Within.
	partsMu sync.Mutex
	partsOf *status.Snapshot
	parts   map[*db.Limit]*status.Snapshot

	mu         sync.Mutex
	usedAt     time.Time // when a request last asked for the background refresh
	Refreshing bool      // the background refresh is running
}

// A cachedSnapshot is a snapshot with what the cache needs to judge its age. It is immutable.
type cachedSnapshot struct {
	*status.Snapshot
	version   statusVersion // the change counters just before the snapshot was built
	updatedTo int64         // change feed position up to which operators' changes are applied
	took      time.Duration // how long the snapshot took to build
	slow      bool          // the last two builds took so long that requests should not wait for a build
}

// maxAge returns the age up to which the snapshot may be served. If builds are slow, it allows for two of
// them: the snapshot is already one build old when it is ready, and the next build takes as long again.
func (c *cachedSnapshot) maxAge() time.Duration {
	if c.slow {
		return MaxStatusAge + 2*c.took
	}
	return MaxStatusAge
}

// isBackground reports whether requests are served from the cached snapshot while the next snapshot is built in the
// background. That is the case if the fleet is large, or builds are slow.
func (s *statusCache) isBackground(cached *cachedSnapshot) bool {
	return cached.Len() > s.SmallFleet || cached.slow
}

// A statusVersion holds counters of which at least one increases with every change that this
// replica can notice cheaply.
type statusVersion struct {
	at      time.Time // when the counters were read
	head    int64     // position of the change feed
	commits uint64    // commits by this replica
	links   uint64    // changes of the agents' connections
	plans   uint64    // plans made
}

// covers reports whether a snapshot that was built at version v is recent enough to answer a request.
// The given statusVersion has the counters as of the time of that request.
func (v statusVersion) covers(request statusVersion) bool {
	hasAllWrites := v.head >= request.head && v.commits >= request.commits
	hasAllEvents := v.links >= request.links && v.plans >= request.plans
	return hasAllWrites && hasAllEvents && request.at.Sub(v.at) < CurrentFor
}

func newStatusCache(s *Service) *statusCache {
	cache := &statusCache{
		service:    s,
		SmallFleet: smallFleet,
		Building:   make(chan struct{}, 1),
		fleet:      s.planning.NewFleetReader(),
		views:      s.registration.NewViewReader(),
	}
	cache.ctx, cache.stop = context.WithCancel(context.Background())
	return cache
}

// close stops the background refresh and waits for it.
func (s *statusCache) close() {
	s.mu.Lock()
	s.stop()
	s.mu.Unlock()
	s.work.Wait()
}

func (s *statusCache) readVersion(ctx context.Context) (v statusVersion, err error) {
	c := s.service
	v = statusVersion{at: c.Now(), commits: c.ChangeCount(), links: c.Presence.Changes.Load(), plans: c.planning.PlanCount()}
	v.head, err = c.ChangeHead(ctx)
	return v, err
}

// Get returns a snapshot of the fleet. For a small fleet, the snapshot is current. For a large fleet, it
// may be up to about MaxStatusAge old, but includes operators' recent changes to individual machines.
func (s *statusCache) Get(ctx context.Context) (*status.Snapshot, error) {
	cached := s.latest.Load()
	if cached == nil || !s.isBackground(cached) || s.service.Now().Sub(cached.AsOf()).Abs() > cached.maxAge() {
		return s.GetCurrent(ctx)
	}
	s.keepWarm()
	head, err := s.service.ChangeHead(ctx)
	if err != nil {
		return cached.Snapshot, err
	}
	if head <= cached.updatedTo {
		return cached.Snapshot, nil
	}
	// The updated snapshot is shared by all callers, so it is read without this caller's node limit.
	return s.applyOperatorChanges(db.WithLimit(ctx, nil), head)
}

// Within returns the part of a snapshot that an operator with the given node limit may see. A nil limit
// allows everything. Computing a part visits the whole fleet, so the parts of the most recently requested
// snapshot are cached.
func (s *statusCache) Within(snapshot *status.Snapshot, limit *db.Limit) *status.Snapshot {
	if limit == nil {
		return snapshot
	}
	s.partsMu.Lock()
	defer s.partsMu.Unlock()
	if s.partsOf != snapshot {
		s.partsOf, s.parts = snapshot, map[*db.Limit]*status.Snapshot{}
	}
	if s.parts[limit] == nil {
		s.parts[limit] = snapshot.Within(limit.Nodes)
	}
	return s.parts[limit]
}

// GetCurrent returns a snapshot that includes every change made before the call. Concurrent
// callers share one build.
func (s *statusCache) GetCurrent(ctx context.Context) (*status.Snapshot, error) {
	cached, err := s.refresh(ctx)
	if err != nil {
		return nil, err
	}
	if s.isBackground(cached) {
		s.keepWarm()
	}
	return cached.Snapshot, nil
}

// getWithAudited returns a snapshot that includes every change in the audit log. Unlike GetCurrent, it does not
// rebuild the snapshot merely for agents' reports, which arrive constantly in a large fleet. A snapshot
// must already exist, so call Get first.
func (s *statusCache) getWithAudited(ctx context.Context) (*status.Snapshot, error) {
	head, err := s.service.ChangeHead(ctx)
	cached := s.latest.Load()
	if err != nil {
		return cached.Snapshot, err
	}
	if head <= cached.version.head {
		return cached.Snapshot, nil
	}
	return s.GetCurrent(ctx)
}

// refresh returns a current snapshot, and builds one if necessary.
func (s *statusCache) refresh(ctx context.Context) (*cachedSnapshot, error) {
	want, err := s.readVersion(ctx)
	if err != nil {
		return nil, err
	}
	current := func() *cachedSnapshot {
		// A snapshot with a time in the future was built before the clock was set back. Its age is
		// unknown, so it does not count as current.
		if cached := s.latest.Load(); cached != nil && cached.version.covers(want) && !cached.version.at.After(s.service.Now()) {
			return cached
		}
		return nil
	}
	if cached := current(); cached != nil {
		return cached, nil
	}
	select {
	case s.Building <- struct{}{}:
		defer func() { <-s.Building }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	// Another caller may have built a snapshot while this one waited for the lock.
	if cached := current(); cached != nil {
		return cached, nil
	}

	// The build uses the cache's context and not the caller's. Otherwise a slow first build might never
	// finish, because each caller gives up before it ends.
	began, next := time.Now(), new(cachedSnapshot)
	if next.version, err = s.readVersion(s.ctx); err != nil {
		return nil, err
	}
	if next.Snapshot, err = s.readSnapshot(s.ctx); err != nil {
		return nil, err
	}
	next.updatedTo, next.took = next.version.head, time.Since(began)
	// Set slow only after two slow builds in a row. Once it is set, even a small fleet's requests get the
	// cached snapshot instead of a current one, and a single passing stall must not cause that.
	if previous := s.latest.Load(); previous != nil && !s.service.Clock.Simulated() {
		next.slow = min(previous.took, next.took) >= presence.MinDelay
	}
	s.latest.Store(next)
	return next, nil
}

// applyOperatorChanges updates the latest snapshot with the machines that operators have changed up to
// position head of the change feed, and returns it. Operators thus see their own changes without waiting
// for a full build.
func (s *statusCache) applyOperatorChanges(ctx context.Context, head int64) (*status.Snapshot, error) {
	s.updating.Lock()
	defer s.updating.Unlock()
	cached := s.latest.Load()
	if head <= cached.updatedTo {
		return cached.Snapshot, nil
	}
	ids, err := s.service.registration.ChangedByOperators(ctx, cached.updatedTo, head, maxOperatorChanges)
	if err != nil {
		return nil, err
	}
	next, done := *cached, map[string]bool{}
	for _, id := range ids {
		keys, found := next.Owner(id)
		if !found || done[keys.ID] {
			continue
		}
		records, err := s.service.registration.MachineRecords(ctx, keys)
		if err != nil {
			return nil, err
		}
		next.Snapshot = next.Replace(keys.ID, records)
		done[keys.ID] = true
	}
	next.updatedTo = head
	// The swap fails if a full build has stored a newer snapshot since this function loaded cached. That
	// snapshot then stays, and the next request applies the operators' changes to it.
	s.latest.CompareAndSwap(cached, &next)
	return next.Snapshot, nil
}

// keepWarm notes that a request has just used the cache, and starts the background refresh if it is not
// running.
func (s *statusCache) keepWarm() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.usedAt = time.Now()
	if !s.Refreshing && s.ctx.Err() == nil {
		s.Refreshing = true
		safego.Go(&s.work, s.refreshWhileUsed)
	}
}

// refreshWhileUsed rebuilds the snapshot periodically, until no request has needed it for statusKeepWarm.
func (s *statusCache) refreshWhileUsed() {
	for s.stillUsed() {
		pause := statusPauseFactor * s.latest.Load().took
		ctxtime.Sleep(s.ctx, min(max(minStatusPause, pause), maxStatusPause))
		err := safego.Call(func() error {
			_, err := s.refresh(s.ctx)
			return err
		})
		if err != nil && s.ctx.Err() == nil {
			s.service.Log.Warn("cannot refresh the fleet status; will retry", "error", err)
		}
	}
}

// stillUsed reports whether the background refresh must continue. If not, it clears s.Refreshing, so that
// the next request starts the refresh again.
func (s *statusCache) stillUsed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Refreshing = s.ctx.Err() == nil && time.Since(s.usedAt) < statusKeepWarm
	return s.Refreshing
}

// FleetSnapshot returns the cached snapshot of the fleet. api.StatusService says how recent it is.
func (s *Service) FleetSnapshot(ctx context.Context) (*status.Snapshot, error) {
	return s.cache.Get(ctx)
}
