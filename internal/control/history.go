package control

import (
	"context"
	"crypto/sha256"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/proto/checkpoint"
)

// maxKnownCheckpoints bounds the checkpoints that need no second verification.
const maxKnownCheckpoints = 50_000

// A historyCache holds the audit log's position and the state of recovery mode, so that most
// requests need no query for them. Each read verifies that the database has not gone back.
type historyCache struct {
	latest atomic.Pointer[historyView]

	reading      sync.Mutex // guards the next two fields
	failedAt     time.Time
	failure      error
	readsStarted atomic.Int64

	mu    sync.Mutex
	known map[[sha256.Size]byte]struct{} // hashes of signed checkpoints that need no further check
}

// A historyView is the result of one read.
type historyView struct {
	recovery.State
	head   db.Position
	signed func() (string, error) // the checkpoint of head

	readAt time.Time
	number int64 // of the read
}

// recentHistory returns a view that is at most cacheLag old.
func (c *Control) recentHistory(ctx context.Context) (*historyView, error) {
	if v := c.history.latest.Load(); v != nil && time.Since(v.readAt) < cacheLag {
		return v, nil
	}
	return c.currentHistory(ctx)
}

// currentHistory returns a view that includes every change committed before the call.
// Concurrent callers share one read, and one failure.
func (c *Control) currentHistory(ctx context.Context) (*historyView, error) {
	h := &c.history
	readsAtArrival := h.readsStarted.Load()
	h.reading.Lock()
	defer h.reading.Unlock()
	prev := h.latest.Load()
	if prev != nil && prev.number > readsAtArrival {
		return prev, nil
	}
	if time.Since(h.failedAt) < cacheLag {
		return nil, h.failure
	}
	v, err := c.readHistory(ctx, prev)
	if err != nil {
		if ctx.Err() == nil {
			h.failedAt, h.failure = time.Now(), err
		}
		return nil, err
	}
	if prev != nil && (prev.Active != v.Active || prev.Epoch != v.Epoch || v.Active && prev.head != v.head) { // nodes may need another check
		c.generations.clear()
	}
	h.latest.Store(v)
	return v, nil
}

func (c *Control) readHistory(ctx context.Context, prev *historyView) (v *historyView, err error) {
	v = &historyView{readAt: time.Now(), number: c.history.readsStarted.Add(1)}
	if v.head, err = c.store.Position(ctx); err != nil {
		return nil, err
	}
	if prev != nil && prev.head == v.head { // the state changes only with an audit entry
		v.State, v.signed = prev.State, prev.signed
		return v, nil
	}
	if v.State, err = c.store.RecoveryState(ctx); err != nil {
		return nil, err
	}
	v.signed = sync.OnceValues(func() (string, error) {
		signed, err := c.signCheckpoint(v.head, v.Epoch)
		c.history.remember(sha256.Sum256([]byte(signed)))
		return signed, err
	})
	return v, nil
}

func (c *Control) signCheckpoint(p db.Position, epoch int64) (string, error) {
	return c.store.Signer.Sign(checkpoint.Checkpoint{Seq: p.Seq, Hash: p.Hash, Epoch: epoch, At: c.now()})
}

func (h *historyCache) isKnown(sum [sha256.Size]byte) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	_, known := h.known[sum]
	return known
}

func (h *historyCache) remember(sum [sha256.Size]byte) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.known == nil || len(h.known) >= maxKnownCheckpoints {
		h.known = map[[sha256.Size]byte]struct{}{}
	}
	h.known[sum] = struct{}{}
}

// Checkpoint returns a signed checkpoint that covers every change committed before the call. In
// recovery mode it fails with api.TypeRecovery, so a response that includes it is safe to send.
func (c *Control) Checkpoint(ctx context.Context) (string, error) {
	return signedView(c.currentHistory(ctx))
}

func signedView(v *historyView, err error) (string, error) {
	if err != nil {
		return "", err
	}
	if v.Active {
		return "", errRecovery()
	}
	return v.signed()
}

// ObserveCheckpoint implements httpapi.RecoveryGate. It enters recovery mode if the database
// lacks a checkpoint that this installation signed. Anything else is ignored, so a client
// cannot force the mode with a forged checkpoint.
func (c *Control) ObserveCheckpoint(ctx context.Context, signed, source string) error {
	sum := sha256.Sum256([]byte(signed))
	if c.history.isKnown(sum) {
		return nil
	}
	cp, err := c.store.Signer.Verify(signed)
	if err != nil {
		return nil
	}
	found, err := c.store.Contains(ctx, db.Position{Seq: cp.Seq, Hash: cp.Hash})
	if err == nil && !found {
		err = c.enterRecovery(ctx, recovery.Evidence{Checkpoint: cp,
			Cause: fmt.Sprintf("an agent or booter at %s has a checkpoint of audit entry %d, which the database lacks", source, cp.Seq)})
	}
	if err == nil {
		c.history.remember(sum)
	}
	return err
}

func (c *Control) enterRecovery(ctx context.Context, e recovery.Evidence) error {
	e.OpenedAt = c.opened
	entered, err := c.store.EnterRecovery(ctx, c.now(), api.SystemCaller, e)
	if err != nil {
		return err
	}
	if entered {
		c.log.Error("the database went back in time; entered recovery mode", "cause", e.Cause)
	}
	_, err = c.currentHistory(ctx)
	return err
}
