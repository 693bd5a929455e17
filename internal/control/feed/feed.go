// Package feed wakes the requests that wait for a change. The change feed is the audit log, so it
// includes the commits of other replicas.
package feed

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

const PageSize = 200 // audit entries read per query

// A Watcher reads the change feed once for all long polls in this process and wakes
// those that a change concerns. It runs only while it has a subscriber or a caller of Retain.
type Watcher struct {
	db        *db.DB
	log       *slog.Logger
	observers []func(context.Context, []api.AuditEntry)
	listeners []Listener

	mu      sync.Mutex
	users   int
	waiting map[string]map[chan struct{}]struct{} // keyed by subject or node ID
	stop    context.CancelFunc
	work    sync.WaitGroup
}

// NewWatcher returns a watcher of d's change feed. The caller must call Close.
func NewWatcher(d *db.DB, log *slog.Logger) *Watcher {
	return &Watcher{db: d, log: log, waiting: map[string]map[chan struct{}]struct{}{}}
}

// Observe registers f to be called after every read of the feed, with the new entries, if any. f runs
// before the subscribers of those entries are woken. Observers run in the order in which they were
// added, and must all be added before w is used.
func (w *Watcher) Observe(f func(context.Context, []api.AuditEntry)) {
	w.observers = append(w.observers, f)
}

// A Listener keeps something that stays true until its subject changes. It hears of every wake-up before
// the subscribers do, and also if there is no subscriber. Its methods must not block or call the Watcher.
type Listener interface {
	// Changed is called for each call of Wake, and so with the subject of each audit entry.
	Changed(subject string)
	// AllChanged is called by WakeAll, and whenever changes may go unnoticed. That is so when a read of the
	// feed fails, and when the Watcher starts, because it skips the entries that were added while it was stopped.
	AllChanged()
}

// Listen adds a listener. Listeners must all be added before w is used.
func (w *Watcher) Listen(l Listener) { w.listeners = append(w.listeners, l) }

// Retain keeps the change feed watcher running until release is called.
func (w *Watcher) Retain(ctx context.Context) (release func(), err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.users == 0 {
		pos, err := w.db.Head(ctx)
		if err != nil {
			return nil, err
		}
		w.invalidateListeners()
		var running context.Context
		running, w.stop = context.WithCancel(context.Background())
		safego.Go(&w.work, func() { w.run(running, pos) })
	}
	w.users++
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.users--
		if w.users == 0 {
			w.stop()
		}
	}, nil
}

// anySubject subscribes to entries of every subject.
const anySubject = ""

// WaitUntil calls check now and after each audit entry with the given subject, until check returns
// true or an error. It gives up without an error when ctx ends, or after the duration wait and one
// last call of check.
func (w *Watcher) WaitUntil(ctx context.Context, subject string, wait time.Duration, check func() (done bool, err error)) error {
	if wait <= 0 {
		_, err := check()
		return err
	}
	updates, leave, err := w.Subscribe(ctx, subject)
	if err != nil {
		return err
	}
	defer leave()
	timeout := time.After(wait)
	for {
		done, err := check()
		if err != nil {
			return err
		}
		if done {
			return nil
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

// Subscribe returns a channel that signals each new audit entry with this subject. If subject is a
// bare node ID, the channel signals updates for that node's agent instead. Earlier changes are not
// signaled, so read the database after subscribing. The caller must call leave.
func (w *Watcher) Subscribe(ctx context.Context, subject string) (updates <-chan struct{}, leave func(), err error) {
	end, err := w.Retain(ctx)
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

// Close stops the watcher and waits for it to exit. There must be no remaining waiters.
func (w *Watcher) Close() {
	w.mu.Lock()
	if w.stop != nil {
		w.stop()
	}
	w.mu.Unlock()
	w.work.Wait()
}

// run reads the audit entries after sequence number pos until ctx ends, and passes each to the
// observers and subscribers.
func (w *Watcher) run(ctx context.Context, pos int64) {
	for ctx.Err() == nil {
		changed := w.db.Committed()
		entries, err := w.db.AuditAfter(ctx, pos, "", PageSize)
		if err != nil {
			if w.db.Outdated() != nil {
				// A newer musterd has migrated the database. The woken polls fail, and their clients move
				// to an upgraded replica.
				w.WakeAll()
			}
			if ctx.Err() == nil {
				w.invalidateListeners()
				w.log.Warn("cannot read the change feed for long polls; retrying", "error", err)
				ctxtime.Sleep(ctx, time.Second)
			}
			continue
		}
		for _, observe := range w.observers {
			safego.Do(func() { observe(ctx, entries) })
		}
		for _, e := range entries {
			pos = e.Seq
			w.Wake(e.Subject)
			w.Wake(anySubject)
		}
		if len(entries) == PageSize {
			continue
		}
		select {
		case <-changed:
		case <-w.db.PollTimer():
		case <-ctx.Done():
		}
	}
}

func (w *Watcher) invalidateListeners() {
	for _, l := range w.listeners {
		l.AllChanged()
	}
}

// WakeAll wakes every subscriber.
func (w *Watcher) WakeAll() {
	w.invalidateListeners()
	w.mu.Lock()
	subjects := slices.Collect(maps.Keys(w.waiting))
	w.mu.Unlock()
	for _, s := range subjects {
		w.Wake(s)
	}
}

// Wake wakes the subscribers of a subject or node ID.
func (w *Watcher) Wake(subject string) {
	for _, l := range w.listeners {
		l.Changed(subject)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for ch := range w.waiting[subject] {
		select {
		case ch <- struct{}{}:
		default: // already signaled
		}
	}
}

// CommitBatchDelay is how long a reader of the feed waits after a commit, so that it can read closely
// spaced commits together.
const CommitBatchDelay = 20 * time.Millisecond
