package auth

import (
	"context"
	"crypto/sha256"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/feed"
	"muster.internal/internal/control/history"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
)

// Limits of the authentication cache.
const (
	// CacheTTL is how long a secret is cached. Agent keys, which every heartbeat
	// carries, are cached for cacheAgentTTL.
	CacheTTL      = 5 * time.Second
	cacheAgentTTL = 10 * time.Minute
	cacheSize     = 50_000
	// cacheRetryDelay is how long the cache stops querying the database after a
	// failure, so that callers do not wait for one timeout after another.
	cacheRetryDelay = time.Second
)

// An authCache remembers the caller that each valid secret belongs to, so that authenticating an
// agent's heartbeat needs no SQL. To learn of revoked secrets, it reads the new entries of the audit
// log (the change feed) before it returns a hit; see CatchUp.
type authCache struct {
	store        *store.Store
	ReadsStarted atomic.Int64 // number of feed reads started

	mu       sync.Mutex
	Entries  map[[32]byte]cacheEntry
	seq      int64           // sequence number of the last feed entry processed
	readAt   time.Time       // time of the last successful feed read
	lastRead int64           // value of ReadsStarted when the last successful feed read began
	changed  <-chan struct{} // closed when this process next adds to the feed
	flushes  int64           // number of flushes so far
	current  context.Context // canceled by the next flush
	cancel   context.CancelFunc
	failedAt time.Time // time of the last database failure
}

type cacheEntry struct {
	caller api.Caller
	until  time.Time
}

func newAuthCache(s *store.Store) *authCache {
	a := &authCache{store: s, Entries: map[[32]byte]cacheEntry{}}
	a.current, a.cancel = context.WithCancel(context.Background())
	return a
}

// Get returns the cached caller for the digest of a secret, and the time at which the entry expires. It
// reports a miss if the change feed cannot be read.
func (a *authCache) Get(ctx context.Context, now time.Time, sum [sha256.Size]byte) (_ api.Caller, until time.Time, _ bool) {
	readsAtArrival := a.ReadsStarted.Load()
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.CatchUp(ctx, now, readsAtArrival) {
		return api.Caller{}, now, false
	}
	entry, ok := a.Entries[sum]
	return entry.caller, entry.until, ok && now.Before(entry.until)
}

// Mark returns a value to pass to put. Call it before looking a secret up in the
// database, so that a secret revoked in between is not cached.
func (a *authCache) Mark() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.flushes
}

// put caches the caller of a secret, and returns the time at which the entry expires. expiresAt is
// when the secret itself expires, or nil if it never does. If the cache was flushed since Mark
// returned mark, or has not read the change feed yet, put stores nothing and returns now.
func (a *authCache) put(now time.Time, mark int64, sum [sha256.Size]byte, c api.Caller, expiresAt *time.Time) (until time.Time) {
	ttl := CacheTTL
	if c.Scope == api.ScopeAgent {
		ttl = cacheAgentTTL
	}
	until = now.Add(ttl)
	if expiresAt != nil && expiresAt.Before(until) {
		until = *expiresAt
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if mark != a.flushes || a.changed == nil {
		return now
	}
	if len(a.Entries) >= cacheSize {
		a.flush()
	}
	a.Entries[sum] = cacheEntry{c, until}
	return until
}

// mayEndCredential reports whether the cache must be flushed after an audit action.
func mayEndCredential(action string) bool {
	e := audit.EffectOf(action)
	return e == audit.RevokesCredential || e == audit.Undeclared
}

// untilFlush returns a context that is canceled when the cache is next flushed.
func (a *authCache) untilFlush() context.Context {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.current
}

// refresh reads the change feed immediately.
func (a *authCache) refresh(ctx context.Context, now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.changed != nil { // otherwise the cache is still empty
		a.readFeed(ctx, now)
	}
}

// CatchUp processes the changes that were committed before the caller arrived, and reports
// whether it succeeded. It may miss what other replicas committed in the last history.MaxLag.
// readsAtArrival is the value of a.ReadsStarted before the caller began to wait for a.mu. It lets
// callers that wait together share one read of the change feed. The caller holds a.mu.
func (a *authCache) CatchUp(ctx context.Context, now time.Time, readsAtArrival int64) bool {
	if a.lastRead > readsAtArrival {
		return true // a read that started after the caller arrived has succeeded
	}
	sinceRead := now.Sub(a.readAt)
	if a.changed != nil && sinceRead >= 0 && sinceRead < history.MaxLag {
		select {
		case <-a.changed:
		default:
			return true // the last read is recent, and this process has committed nothing since
		}
	}
	if time.Since(a.failedAt) < cacheRetryDelay {
		return false
	}
	ok := a.readFeed(ctx, now)
	if !ok && ctx.Err() == nil {
		a.failedAt = time.Now() // not the argument now, which dates from before the wait for the lock
	}
	return ok
}

// readFeed reads the new audit entries, and drops the cached callers that they may have revoked.
// It reports whether it succeeded. The caller holds a.mu.
func (a *authCache) readFeed(ctx context.Context, now time.Time) bool {
	ctx = db.WithPriority(ctx) // the authentication of every request waits for this read
	number := a.ReadsStarted.Add(1)
	changed := a.store.Committed()
	if a.changed == nil { // the cache is empty, so earlier entries are irrelevant
		head, err := a.store.Head(ctx)
		if err != nil {
			return false
		}
		a.seq = head
	}
	for {
		entries, err := a.store.AuditAfter(ctx, a.seq, "", feed.PageSize)
		if err != nil {
			return false
		}
		for _, e := range entries {
			a.seq = e.Seq
			if mayEndCredential(e.Action) {
				a.flushFor(e.Subject)
			}
		}
		if len(entries) < feed.PageSize {
			break
		}
	}
	a.readAt = now
	a.lastRead = number
	a.changed = changed
	return true
}

// invalidate empties the cache.
func (a *authCache) invalidate() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.flush()
}

// flushFor flushes the cache after an audit entry with the given subject, such as "node/ID". If the
// subject is one registration, node, key or operator, it keeps the cache entries of unaffected nodes.
// Otherwise every node's certificate would be verified again after each logout and each new machine,
// at the cost of a signature check and two queries per node.
func (a *authCache) flushFor(subject string) {
	switch kind, id, _ := strings.Cut(subject, "/"); kind {
	case "registration", "node", "key", "operator":
		maps.DeleteFunc(a.Entries, func(_ [32]byte, e cacheEntry) bool {
			c := &e.caller
			isAffected := c.NodeID == id || c.ServerUUID == id || c.KeyID == id
			return c.NodeID == "" || isAffected
		})
		a.notifyFlush()
	default:
		a.flush()
	}
}

func (a *authCache) flush() {
	clear(a.Entries)
	a.notifyFlush()
}

// notifyFlush makes every open request check its credentials again.
func (a *authCache) notifyFlush() {
	a.flushes++
	a.cancel()
	a.current, a.cancel = context.WithCancel(context.Background())
}

// ForgetCallers empties the cache, so that every caller is authenticated again.
func (s *Service) ForgetCallers() { s.cache.invalidate() }
