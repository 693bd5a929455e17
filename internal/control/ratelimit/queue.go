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

// A Queue is a semaphore that serves keys in turn, so that a caller waits behind each
// other caller once, however many requests that one has queued.
type Queue struct {
	slots, perKey int

	mu    sync.Mutex
	free  int
	keys  map[string]*queueKey
	ready list.List // of *queueKey: keys that have a waiter and may take another slot

	longestWait time.Duration // of the turns that have left ready since LongestWait
}

type queueKey struct {
	running int
	waiters list.List     // of chan struct{}
	turn    *list.Element // in Queue.ready, or nil
	readyAt time.Time     // when it got that turn
}

// NewQueue returns a queue with the given number of slots, of which one key may hold perKey.
func NewQueue(slots, perKey int) *Queue {
	return &Queue{slots: slots, free: slots, perKey: perKey, keys: map[string]*queueKey{}}
}

// Describe names the limits in a refusal.
func (q *Queue) Describe() string {
	if q.slots == math.MaxInt {
		return fmt.Sprintf("%d at a time for each caller", q.perKey)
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
	next := q.ready.Front().Value.(*queueKey)
	q.endTurn(next)
	q.free--
	next.running++
	close(next.waiters.Remove(next.waiters.Front()).(chan struct{}))
	q.schedule(next)
}

// schedule adds k to the end of q.ready, or removes it, as its state requires.
func (q *Queue) schedule(k *queueKey) {
	switch ready := k.waiters.Len() > 0 && k.running < q.perKey; {
	case ready && k.turn == nil:
		k.turn, k.readyAt = q.ready.PushBack(k), time.Now()
	case !ready && k.turn != nil:
		q.endTurn(k)
	}
}

func (q *Queue) endTurn(k *queueKey) {
	q.ready.Remove(k.turn)
	k.turn, q.longestWait = nil, max(q.longestWait, time.Since(k.readyAt))
}

// Prefer gives the next free slot to key, if it is waiting.
func (q *Queue) Prefer(key string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if k := q.keys[key]; k != nil && k.turn != nil {
		q.ready.MoveToFront(k.turn)
	}
}

// LongestWait returns the longest wait for a turn since the previous call, including one that goes on. It
// omits the time that a key waits behind its own requests, so one busy caller cannot raise it.
func (q *Queue) LongestWait() (wait time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if wait, q.longestWait = q.longestWait, 0; q.ready.Len() > 0 {
		wait = max(wait, time.Since(q.ready.Front().Value.(*queueKey).readyAt))
	}
	return wait
}

func (q *Queue) dropIfUnused(key string, k *queueKey) {
	if k.running == 0 && k.waiters.Len() == 0 {
		delete(q.keys, key)
	}
}
