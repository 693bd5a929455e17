package control

import (
	"context"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// A feedWatcher reads the change feed once for all long polls in this process and wakes
// those that a change concerns. It runs only while it has users.
type watch struct {
	c *Control

	mu      sync.Mutex
	here    int
	waiting map[string]map[chan struct{}]struct{} // keyed by subject or node ID
	stop    context.CancelFunc
	work    sync.WaitGroup
}

func newWatch(c *Control) *watch {
	return &watch{c: c, waiting: map[string]map[chan struct{}]struct{}{}}
}

// retain keeps the watcher running, and thereby the authentication cache current, until
// release is called.
func (w *watch) attend(ctx context.Context) (leave func(), err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.here == 0 {
		pos, err := w.c.store.Head(ctx)
		if err != nil {
			return nil, err
		}
		var running context.Context
		running, w.stop = context.WithCancel(context.Background())
		w.work.Go(func() { w.run(running, pos) })
	}
	w.here++
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.here--; w.here == 0 {
			w.stop()
		}
	}, nil
}

// anySubject subscribes to entries of every subject.
const anything = ""

// waitUntil calls check now and after each change to subject, until check returns true
// or an error. Reaching the timeout or the end of ctx is not an error.
func (w *watch) until(ctx context.Context, about string, wait time.Duration, look func() (content bool, err error)) error {
	if wait <= 0 {
		_, err := look()
		return err
	}
	news, leave, err := w.join(ctx, about)
	if err != nil {
		return err
	}
	defer leave()
	over := time.After(wait)
	for {
		if content, err := look(); content || err != nil {
			return err
		}
		select {
		case <-news:
		case <-over:
			_, err := look()
			return err
		case <-ctx.Done(): // the client disconnected or the server is stopping
			return nil
		}
	}
}

// subscribe returns a channel that signals entries for a subject or, given a bare node
// ID, updates for that node's agent. Earlier entries are not signaled, so read the
// database after subscribing.
func (w *watch) join(ctx context.Context, about string) (news <-chan struct{}, leave func(), err error) {
	end, err := w.attend(ctx)
	if err != nil {
		return nil, nil, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	ch := make(chan struct{}, 1)
	if w.waiting[about] == nil {
		w.waiting[about] = map[chan struct{}]struct{}{}
	}
	w.waiting[about][ch] = struct{}{}
	return ch, func() {
		defer end()
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.waiting[about], ch)
		if len(w.waiting[about]) == 0 {
			delete(w.waiting, about)
		}
	}, nil
}

// close stops the watcher and waits for it to exit. There must be no remaining waiters.
func (w *watch) close() {
	w.mu.Lock()
	if w.stop != nil {
		w.stop()
	}
	w.mu.Unlock()
	w.work.Wait()
}

func (w *watch) run(ctx context.Context, pos int64) {
	for ctx.Err() == nil {
		changed := w.c.store.Changed()
		entries, err := w.c.store.Audit(ctx, api.AuditFilter{After: pos, Limit: eventPage})
		if err != nil {
			if ctx.Err() == nil {
				w.c.log.Warn("cannot read the change feed for long polls; retrying", "error", err)
				pauseFor(ctx, time.Second)
			}
			continue
		}
		w.c.keys.look(ctx, w.c.now())
		for _, e := range entries {
			pos = e.Seq
			if id, wakes := Woken(e); wakes {
				w.wake(id)
			}
			w.wake(e.Subject)
			w.wake(anything)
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
func Woken(e api.AuditEntry) (node string, wakes bool) {
	id, of := strings.CutPrefix(e.Subject, "node/")
	quiesced := e.Action == string(lifecycle.Quiesced) // a drained reboot may now proceed
	return id, of && (e.Action == store.ActionDeclare || e.Action == store.ActionCommand || quiesced)
}

func (w *watch) wake(about string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for ch := range w.waiting[about] {
		select {
		case ch <- struct{}{}:
		default: // already signaled
		}
	}
}
