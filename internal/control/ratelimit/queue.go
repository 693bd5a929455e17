package ratelimit

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"time"
)

// A Queue is a semaphore that serves its callers round-robin. Each caller has a key. A request waits
// behind at most one request of each other caller, however many requests those callers have queued.
type Queue struct {
	slots, perKey int
	nonAdmins     *Queue // which all callers but admins pass first; nil unless KeepSlotForAdmins was called

	mu    sync.Mutex
	free  int
	keys  map[string]*queueKey
	ready list.List // of *queueKey: keys that have a waiter and may take another slot

	longestWait time.Duration // longest time that a key spent in ready since the last call of LongestWait
}

// A queueKey is the state of one caller.
type queueKey struct {
	running int           // slots that the caller holds
	waiters list.List     // of chan struct{}
	turn    *list.Element // this key's element of Queue.ready, or nil if it is not in that list
	readyAt time.Time     // when the key was added to Queue.ready
}

// NewQueue returns a queue with the given number of slots. One caller may hold at most perKey of them.
func NewQueue(slots, perKey int) *Queue {
	return &Queue{slots: slots, free: slots, perKey: perKey, keys: map[string]*queueKey{}}
}

// KeepSlotForAdmins makes AcquireAs leave one slot of q to admins, and returns q. Each other caller gets one of the rest at a time.
func (q *Queue) KeepSlotForAdmins() *Queue {
	q.nonAdmins = NewQueue(q.slots-1, 1)
	return q
}

// AcquireAs is like Acquire, but respects KeepSlotForAdmins. Unless it returns an error, the caller must call ReleaseAs.
func (q *Queue) AcquireAs(ctx context.Context, key string, isAdmin bool, timeout time.Duration) error {
	if isAdmin || q.nonAdmins == nil {
		return q.Acquire(ctx, key, timeout)
	}
	began := time.Now()
	if err := q.nonAdmins.Acquire(ctx, key, timeout); err != nil {
		return err
	}
	err := q.Acquire(ctx, key, timeout-time.Since(began))
	if err != nil {
		q.nonAdmins.Release(key)
	}
	return err
}

// ReleaseAs returns a slot that AcquireAs granted.
func (q *Queue) ReleaseAs(key string, isAdmin bool) {
	q.Release(key)
	if !isAdmin && q.nonAdmins != nil {
		q.nonAdmins.Release(key)
	}
}

// Describe describes the limits, for an error message.
func (q *Queue) Describe() string {
	if q.slots == math.MaxInt {
		return fmt.Sprintf("%d at a time for each caller", q.perKey)
	}
	if q.nonAdmins != nil {
		return fmt.Sprintf("%d at a time in total, of which one is kept for admins; %d for each admin, and 1 for each other caller", q.slots, q.perKey)
	}
	return fmt.Sprintf("%d at a time in total, and %d for each caller", q.slots, q.perKey)
}

// ErrQueueTimeout reports that no slot became free in time.
var ErrQueueTimeout = errors.New("timed out waiting for a free slot")

// Acquire waits for a slot. Unless it returns an error, the caller must call Release.
func (q *Queue) Acquire(ctx context.Context, key string, timeout time.Duration) error {
	q.mu.Lock()
	k := q.keys[key]
	if k == nil {
		k = new(queueKey)
		q.keys[key] = k
	}
	if q.free > 0 && k.running < q.perKey {
		q.free--
		k.running++
		q.mu.Unlock()
		return nil
	}
	granted := make(chan struct{})
	waiter := k.waiters.PushBack(granted)
	q.schedule(k)
	q.mu.Unlock()

	late := time.NewTimer(timeout)
	defer late.Stop()
	err := ErrQueueTimeout
	select {
	case <-granted:
		return nil
	case <-late.C:
	case <-ctx.Done():
		err = ctx.Err()
	}

	// Give up, unless the slot was granted before the lock could be taken.
	q.mu.Lock()
	defer q.mu.Unlock()
	select {
	case <-granted:
		return nil
	default:
	}
	k.waiters.Remove(waiter)
	q.schedule(k)
	q.dropIfUnused(key, k)
	return err
}

// Release returns a slot that Acquire granted to key.
func (q *Queue) Release(key string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	k := q.keys[key]
	q.free++
	k.running--
	q.schedule(k)
	q.dropIfUnused(key, k)
	if q.ready.Len() == 0 {
		return
	}

	// Pass the slot to the oldest waiter of the next key, which then goes to the back of the queue.
	next := q.ready.Front().Value.(*queueKey)
	q.endTurn(next)
	q.free--
	next.running++
	granted := next.waiters.Remove(next.waiters.Front()).(chan struct{})
	close(granted)
	q.schedule(next)
}

// schedule makes sure that k is in q.ready exactly if it has a waiting request and holds fewer slots
// than its limit. A key that is added goes to the end.
func (q *Queue) schedule(k *queueKey) {
	switch ready := k.waiters.Len() > 0 && k.running < q.perKey; {
	case ready && k.turn == nil:
		k.turn, k.readyAt = q.ready.PushBack(k), time.Now()
	case !ready && k.turn != nil:
		q.endTurn(k)
	}
}

// endTurn removes k from q.ready, and records how long it waited there.
func (q *Queue) endTurn(k *queueKey) {
	q.ready.Remove(k.turn)
	k.turn = nil
	q.longestWait = max(q.longestWait, time.Since(k.readyAt))
}

// Prefer gives the next free slot to key, if it is waiting.
func (q *Queue) Prefer(key string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if k := q.keys[key]; k != nil && k.turn != nil {
		q.ready.MoveToFront(k.turn)
	}
}

// LongestWait returns the longest time that a key has waited for a slot since the previous call, including
// a wait that has not ended yet. It omits the time that a key waits behind its own requests, so that one
// busy caller cannot raise the result.
func (q *Queue) LongestWait() (wait time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	wait = q.longestWait
	q.longestWait = 0
	if q.ready.Len() > 0 {
		wait = max(wait, time.Since(q.ready.Front().Value.(*queueKey).readyAt))
	}
	return wait
}

func (q *Queue) dropIfUnused(key string, k *queueKey) {
	if k.running == 0 && k.waiters.Len() == 0 {
		delete(q.keys, key)
	}
}
