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
	// smallFleet is the number of machines up to which a request waits for a current snapshot.
	smallFleet = 1000
	// CurrentFor is how long a snapshot is current if no change is noticed. Connections time
	// out, and agents report to other replicas, without an entry in the change feed.
	CurrentFor = time.Second

	// A large fleet's snapshot is rebuilt in the background for statusKeepWarm after the last
	// request, with pauses that keep this to about a tenth of the time. A request waits only if
	// the snapshot is older than MaxStatusAge.
	statusKeepWarm    = 5 * time.Minute
	MaxStatusAge      = time.Minute
	minStatusPause    = 2 * time.Second
	maxStatusPause    = 30 * time.Second
	statusPauseFactor = 10

	// maxStatusPatches limits the changes that one request applies to a large fleet's snapshot.
	maxStatusPatches = 200
)

// A statusCache holds this replica's snapshot of the fleet, for people to read and to name machines by.
// It is built on demand and shares nothing with the planning loop. It may lag, so no safety rule may rest on it.
type statusCache struct {
	service    *Service
	SmallFleet int

	ctx  context.Context // ends when the control plane closes
	stop context.CancelFunc
	work sync.WaitGroup

	Building chan struct{} // a lock on the readers that a caller can stop waiting for
	fleet    *planning.FleetReader
	views    *registration.ViewReader

	latest atomic.Pointer[cachedSnapshot] // nil until the first request

	patching sync.Mutex // keeps concurrent requests from reading the same changes

	partsMu sync.Mutex
	partsOf *status.Snapshot
	parts   map[*db.Limit]*status.Snapshot

	mu         sync.Mutex
	usedAt     time.Time
	Refreshing bool
}

// A cachedSnapshot is immutable.
type cachedSnapshot struct {
	*status.Snapshot
	version   statusVersion // as of just before the snapshot was read
	patchedTo int64         // change feed position up to which operators' changes are applied
	took      time.Duration
	slow      bool // the last two builds took too long for requests to wait for the next
}

// maxAge returns up to which age the snapshot is served. A slow one is old when its build ends, and its
// successor takes as long.
func (k *cachedSnapshot) maxAge() time.Duration {
	if k.slow {
		return MaxStatusAge + 2*k.took
	}
	return MaxStatusAge
}

// isBackground reports whether requests are served from the snapshot while the next is built.
func (s *statusCache) isBackground(k *cachedSnapshot) bool { return k.Len() > s.SmallFleet || k.slow }

// A statusVersion holds counters of which at least one increases with every change that this
// replica can notice cheaply.
type statusVersion struct {
	at                    time.Time
	head                  int64
	commits, links, plans uint64
}

// covers reports whether a snapshot read at version v is current for a request made at version o.
func (v statusVersion) covers(o statusVersion) bool {
	return v.head >= o.head && v.commits >= o.commits && v.links >= o.links && v.plans >= o.plans && o.at.Sub(v.at) < CurrentFor
}

func newStatusCache(s *Service) *statusCache {
	set := &statusCache{service: s, SmallFleet: smallFleet, Building: make(chan struct{}, 1), fleet: s.planning.NewFleetReader(), views: s.registration.NewViewReader()}
	set.ctx, set.stop = context.WithCancel(context.Background())
	return set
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

// Get returns a snapshot that is as recent as api.StatusService promises.
func (s *statusCache) Get(ctx context.Context) (*status.Snapshot, error) {
	cached := s.latest.Load()
	if cached == nil || !s.isBackground(cached) || s.service.Now().Sub(cached.AsOf()).Abs() > cached.maxAge() {
		return s.GetCurrent(ctx)
	}
	s.keepWarm()
	head, err := s.service.ChangeHead(ctx)
	if err != nil || head <= cached.patchedTo {
		return cached.Snapshot, err
	}
	return s.patch(db.WithLimit(ctx, nil), head) // the result is shared
}

// Within returns the part of a snapshot that is within a limit, which may be nil. A part costs as much as the
// fleet is large, so those of the last snapshot are kept.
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

// getWithAudited returns a snapshot that includes every audited change. Unlike GetCurrent, it
// does not rebuild for agents' reports, which never pause in a large fleet. Call Get first.
func (s *statusCache) getWithAudited(ctx context.Context) (*status.Snapshot, error) {
	head, err := s.service.ChangeHead(ctx)
	if cached := s.latest.Load(); err != nil || head <= cached.version.head {
		return cached.Snapshot, err
	}
	return s.GetCurrent(ctx)
}

// refresh rebuilds the snapshot unless it is current.
func (s *statusCache) refresh(ctx context.Context) (*cachedSnapshot, error) {
	want, err := s.readVersion(ctx)
	if err != nil {
		return nil, err
	}
	current := func() *cachedSnapshot {
		// A snapshot from the future was read before the clock was set back.
		if k := s.latest.Load(); k != nil && k.version.covers(want) && !k.version.at.After(s.service.Now()) {
			return k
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
	if cached := current(); cached != nil {
		return cached, nil
	}
	// The build outlives a caller that gives up, or a slow first build might never finish.
	began, next := time.Now(), new(cachedSnapshot)
	if next.version, err = s.readVersion(s.ctx); err != nil {
		return nil, err
	}
	if next.Snapshot, err = s.readSnapshot(s.ctx); err != nil {
		return nil, err
	}
	next.patchedTo, next.took = next.version.head, time.Since(began)
	// One slow build may be a passing stall, which must not leave a small fleet with an old status.
	if previous := s.latest.Load(); previous != nil && !s.service.Clock.Simulated() {
		next.slow = min(previous.took, next.took) >= presence.MinDelay
	}
	s.latest.Store(next)
	return next, nil
}

// patch returns the latest snapshot after reading again the machines that operators have changed
// up to a change feed position, so that they see their own changes without waiting for a build.
func (s *statusCache) patch(ctx context.Context, head int64) (*status.Snapshot, error) {
	s.patching.Lock()
	defer s.patching.Unlock()
	cached := s.latest.Load()
	if head <= cached.patchedTo {
		return cached.Snapshot, nil
	}
	ids, err := s.service.registration.ChangedByOperators(ctx, cached.patchedTo, head, maxStatusPatches)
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
		next.Snapshot, done[keys.ID] = next.Replace(keys.ID, records), true
	}
	next.patchedTo = head
	s.latest.CompareAndSwap(cached, &next) // a build that has finished meanwhile is patched by the next request
	return next.Snapshot, nil
}

// keepWarm records a request and makes sure that the background refresh is running.
func (s *statusCache) keepWarm() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.usedAt = time.Now()
	if !s.Refreshing && s.ctx.Err() == nil {
		s.Refreshing = true
		safego.Go(&s.work, s.refreshWhileUsed)
	}
}

func (s *statusCache) refreshWhileUsed() {
	for s.stillUsed() {
		ctxtime.Sleep(s.ctx, min(max(minStatusPause, statusPauseFactor*s.latest.Load().took), maxStatusPause))
		err := safego.Call(func() error {
			_, err := s.refresh(s.ctx)
			return err
		})
		if err != nil && s.ctx.Err() == nil {
			s.service.Log.Warn("cannot refresh the fleet status; will retry", "error", err)
		}
	}
}

// stillUsed reports whether the background refresh must continue, and records it if not.
func (s *statusCache) stillUsed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Refreshing = s.ctx.Err() == nil && time.Since(s.usedAt) < statusKeepWarm
	return s.Refreshing
}

// FleetSnapshot returns the fleet's status, as recent as api.StatusService promises.
func (s *Service) FleetSnapshot(ctx context.Context) (*status.Snapshot, error) {
	return s.cache.Get(ctx)
}
