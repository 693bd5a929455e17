package control

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sys/ctxtime"
)

// A feedWatcher reads the change feed once for all long polls in this process and wakes
// those that a change concerns. It runs only while it has users.
type feedWatcher struct {
	c *Control

	mu      sync.Mutex
	users   int
	waiting map[string]map[chan struct{}]struct{} // keyed by subject or node ID
	stop    context.CancelFunc
	work    sync.WaitGroup
}

func newFeedWatcher(c *Control) *feedWatcher {
	return &feedWatcher{c: c, waiting: map[string]map[chan struct{}]struct{}{}}
}

// retain keeps the change feed watcher running until release is called, which also
// keeps the authentication cache current.
func (w *feedWatcher) retain(ctx context.Context) (release func(), err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.users == 0 {
		pos, err := w.c.store.Head(ctx)
		if err != nil {
			return nil, err
		}
		var running context.Context
		running, w.stop = context.WithCancel(context.Background())
		w.work.Go(func() { w.run(running, pos) })
	}
	w.users++
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.users--; w.users == 0 {
			w.stop()
		}
	}, nil
}

// anySubject subscribes to entries of every subject.
const anySubject = ""

// waitUntil calls check now and after each change to subject, until check returns true
// or an error. Reaching the timeout or the end of ctx is not an error.
func (w *feedWatcher) waitUntil(ctx context.Context, subject string, wait time.Duration, check func() (content bool, err error)) error {
	if wait <= 0 {
		_, err := check()
		return err
	}
	updates, leave, err := w.subscribe(ctx, subject)
	if err != nil {
		return err
	}
	defer leave()
	timeout := time.After(wait)
	for {
		if content, err := check(); content || err != nil {
			return err
		}
		select {
		case <-updates:
		case <-timeout:
			_, err := check()
			return err
		case <-ctx.Done(): // the client disconnected or the server is stopping
			return nil
		}
	}
}

// subscribe returns a channel that signals entries for a subject or, given a bare node
// ID, updates for that node's agent. Earlier entries are not signaled, so read the
// database after subscribing.
func (w *feedWatcher) subscribe(ctx context.Context, subject string) (updates <-chan struct{}, leave func(), err error) {
	end, err := w.retain(ctx)
	if err != nil {
		return nil, nil, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	ch := make(chan struct{}, 1)
	if w.waiting[subject] == nil {
		w.waiting[subject] = map[chan struct{}]struct{}{}
	}
	w.waiting[subject][ch] = struct{}{}
	return ch, func() {
		defer end()
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.waiting[subject], ch)
		if len(w.waiting[subject]) == 0 {
			delete(w.waiting, subject)
		}
	}, nil
}

// close stops the watcher and waits for it to exit. There must be no remaining waiters.
func (w *feedWatcher) close() {
	w.mu.Lock()
	if w.stop != nil {
		w.stop()
	}
	w.mu.Unlock()
	w.work.Wait()
}

func (w *feedWatcher) run(ctx context.Context, pos int64) {
	for ctx.Err() == nil {
		changed := w.c.store.Committed()
		entries, err := w.c.store.AuditAfter(ctx, pos, "", eventPage)
		if err != nil {
			if w.c.store.Outdated() != nil { // the polls then fail, and their clients move to an upgraded replica
				w.wakeAll()
			}
			if ctx.Err() == nil {
				w.c.log.Warn("cannot read the change feed for long polls; retrying", "error", err)
				ctxtime.Sleep(ctx, time.Second)
			}
			continue
		}
		w.c.keys.refresh(ctx, w.c.now())
		for _, e := range entries {
			pos = e.Seq
			if id, wakes := NodeToWake(e); wakes {
				w.wake(id)
			}
			if e.Subject == store.BootPolicySubject() || e.Subject == store.QuorumPolicySubject() { // both concern every node
				w.wakeAll()
			}
			w.wakeMembers(ctx, e)
			w.wake(e.Subject)
			w.wake(anySubject)
		}
		if len(entries) == eventPage {
			continue
		}
		select {
		case <-changed:
		case <-w.c.store.PollTimer():
		case <-ctx.Done():
		}
	}
}

// NodeToWake returns the node whose poll an audit entry should wake, if any.
func NodeToWake(e api.AuditEntry) (node string, wakes bool) {
	id, isNode := strings.CutPrefix(e.Subject, "node/")
	quiesced := e.Action == string(lifecycle.Quiesced) // a drained reboot may now proceed
	erasable := e.Action == store.ActionApproveErasure || e.Action == string(lifecycle.ReleaseErasure)
	return id, isNode && (erasable || e.Action == store.ActionDeclare || e.Action == store.ActionCommand || e.Action == store.ActionReadLogs || quiesced)
}

func (w *feedWatcher) wakeAll() {
	w.mu.Lock()
	subjects := slices.Collect(maps.Keys(w.waiting))
	w.mu.Unlock()
	for _, s := range subjects {
		w.wake(s)
	}
}

func (w *feedWatcher) wake(subject string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for ch := range w.waiting[subject] {
		select {
		case ch <- struct{}{}:
		default: // already signaled
		}
	}
}

// commitBatchDelay lets closely spaced commits be read together.
const commitBatchDelay = 20 * time.Millisecond
