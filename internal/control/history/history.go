// Package history caches the position of the audit log and signs checkpoints of that position. It also
// refuses requests while the control plane is in recovery mode. Package recovery enters and leaves
// that mode.
package history

import (
	"context"
	"crypto/sha256"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/proto/checkpoint"
)

// MaxLag is how old the result of Cache.Recent may be. It is therefore also the longest time for which
// this process still accepts a cached secret, such as an API key, that another process (a replica or an
// offline musterd command) has revoked. A revocation by this process takes effect on the next request.
const MaxLag = 250 * time.Millisecond

// maxKnownCheckpoints limits how many verified checkpoints a Cache remembers.
const maxKnownCheckpoints = 50_000

// A Cache holds the audit log's position and the state of recovery mode, so that most
// requests need no query for them. Each read verifies that the database has not gone back in time,
// as it does when a backup is restored.
type Cache struct {
	store    *store.Store
	now      func() time.Time
	opened   time.Time
	onChange []func()

	latest atomic.Pointer[View]

	reading      sync.Mutex // guards the next two fields
	failedAt     time.Time
	failure      error
	readsStarted atomic.Int64

	mu    sync.Mutex
	known map[[sha256.Size]byte]struct{} // hashes of signed checkpoints that need no further check
}

// A View is the audit log's position and the state of recovery mode, as of one read of the database.
type View struct {
	State
	Head   db.Position
	signed func() (string, error) // returns the signed checkpoint of Head

	readAt time.Time
	number int64 // the value of Cache.readsStarted when the read began
}

// New returns an empty cache of the audit log's position in s. It records the current time as the
// replica's start, which Opened returns.
func New(s *store.Store, now func() time.Time) *Cache {
	return &Cache{store: s, now: now, opened: now()}
}

// Opened returns when this replica started.
func (h *Cache) Opened() time.Time { return h.opened }

// OnChange registers f to be called when recovery mode begins or ends, and when the audit log advances
// during recovery mode. Call OnChange before any other use of h.
func (h *Cache) OnChange(f func()) { h.onChange = append(h.onChange, f) }

// Incarnation returns the cached incarnation number, which increases whenever recovery mode ends. It
// makes no query, so Recent or Current must have succeeded before.
func (h *Cache) Incarnation() int64 { return h.latest.Load().Incarnation }

// Recent returns a view that is at most MaxLag old.
func (h *Cache) Recent(ctx context.Context) (*View, error) {
	if v := h.latest.Load(); v != nil && time.Since(v.readAt) < MaxLag {
		return v, nil
	}
	return h.Current(ctx)
}

// Current returns a view that includes every change committed before the call.
// Concurrent callers share one read of the database. If a read fails, callers get its error for the
// next MaxLag, without another attempt.
func (h *Cache) Current(ctx context.Context) (*View, error) {
	readsAtArrival := h.readsStarted.Load()
	h.reading.Lock()
	defer h.reading.Unlock()
	prev := h.latest.Load()
	if prev != nil && prev.number > readsAtArrival { // prev was read after this call began
		return prev, nil
	}
	if time.Since(h.failedAt) < MaxLag {
		return nil, h.failure
	}
	v, err := h.read(db.WithPriority(ctx), prev) // checks of API keys wait for this read
	if err != nil {
		if ctx.Err() == nil {
			h.failedAt, h.failure = time.Now(), err
		}
		return nil, err
	}
	if prev != nil {
		modeChanged := prev.Active != v.Active || prev.Incarnation != v.Incarnation
		changedDuringRecovery := v.Active && prev.Head != v.Head // nodes may have to be checked again for lost declarations
		if modeChanged || changedDuringRecovery {
			for _, f := range h.onChange {
				f()
			}
		}
	}
	h.latest.Store(v)
	return v, nil
}

// read reads a new view from the database. prev is the latest view, or nil.
func (h *Cache) read(ctx context.Context, prev *View) (v *View, err error) {
	v = &View{readAt: time.Now(), number: h.readsStarted.Add(1)}
	if v.Head, err = h.store.Position(ctx); err != nil {
		return nil, err
	}
	if prev != nil && prev.Head == v.Head { // the state of recovery mode changes only with an audit entry
		v.State, v.signed = prev.State, prev.signed
		return v, nil
	}
	if v.State, err = h.readState(ctx); err != nil {
		return nil, err
	}
	v.signed = sync.OnceValues(func() (string, error) {
		signed, err := h.SignCheckpoint(v.Head, v.Incarnation)
		h.Remember(sha256.Sum256([]byte(signed)))
		return signed, err
	})
	return v, nil
}

// SignCheckpoint returns a signed checkpoint of p, made now.
func (h *Cache) SignCheckpoint(p db.Position, incarnation int64) (string, error) {
	return h.store.Signer.Sign(checkpoint.Checkpoint{Seq: p.Seq, Hash: p.Hash, Incarnation: incarnation, At: h.now()})
}

// IsKnown reports whether Remember was called with the digest of a checkpoint.
func (h *Cache) IsKnown(sum [sha256.Size]byte) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	_, known := h.known[sum]
	return known
}

// Remember records the digest of a checkpoint that has been verified, so that it need not be verified
// again.
func (h *Cache) Remember(sum [sha256.Size]byte) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.known == nil || len(h.known) >= maxKnownCheckpoints {
		h.known = map[[sha256.Size]byte]struct{}{}
	}
	h.known[sum] = struct{}{}
}

// Checkpoint returns a signed checkpoint that covers every change committed before the call. In
// recovery mode it fails with api.TypeRecovery, so success also shows that the control plane is not in
// recovery mode, and may answer agents and booters.
func (h *Cache) Checkpoint(ctx context.Context) (string, error) {
	return signedView(h.Current(ctx))
}

// CheckpointSince is like RecentCheckpoint, but covers every change that was committed before t, which must
// come from time.Now.
func (h *Cache) CheckpointSince(ctx context.Context, t time.Time) (string, error) {
	if v := h.latest.Load(); v != nil && v.readAt.After(t) {
		return h.RecentCheckpoint(ctx)
	}
	return h.Checkpoint(ctx)
}

// RecentCheckpoint is like Checkpoint, but may omit the changes of the last MaxLag.
func (h *Cache) RecentCheckpoint(ctx context.Context) (string, error) {
	return signedView(h.Recent(ctx))
}

// signedView returns the signed checkpoint of v, or ErrRecovering in recovery mode. If the argument err
// is not nil, it returns that error, so that it can wrap a call of Current or Recent.
func signedView(v *View, err error) (string, error) {
	if err != nil {
		return "", err
	}
	if v.Active {
		return "", ErrRecovering()
	}
	return v.signed()
}
