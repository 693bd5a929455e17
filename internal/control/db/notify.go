package db

import (
	"context"
	"sync"
	"time"
)

// sharedPollInterval is the interval at which waiters poll for changes by other processes.
const sharedPollInterval = 250 * time.Millisecond

// notifier wakes all goroutines that are waiting for a change.
type notifier struct {
	mu sync.Mutex
	ch chan struct{}
}

func newNotifier() *notifier { return &notifier{ch: make(chan struct{})} }

func (r *notifier) wakeAll() {
	r.mu.Lock()
	close(r.ch)
	r.ch = make(chan struct{})
	r.mu.Unlock()
}

func (r *notifier) nextChange() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ch
}

// Changed returns a channel that is closed by this process's next commit. Call it
// before reading the state to wait on, so that no change is missed.
func (d *DB) Changed() <-chan struct{} { return d.feed.nextChange() }

// Committed returns a channel that is closed by this process's next commit that adds audit entries.
// It is for readers of the audit log. Unlike the channel of Changed, this one is closed by a commit that
// only records refused requests, and is not closed by a commit that adds no audit entry.
func (d *DB) Committed() <-chan struct{} { return d.commits.nextChange() }

// Wait blocks until ChangeHead exceeds the given audit sequence number, or until ctx ends. It returns
// nil in both cases. It also detects changes by other processes on the same database.
func (d *DB) Wait(ctx context.Context, after int64) error {
	for {
		changed := d.Changed()
		seq, err := d.ChangeHead(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		if seq > after {
			return nil
		}
		select {
		case <-changed:
		case <-d.PollTimer():
		case <-ctx.Done():
			return nil
		}
	}
}

// PollTimer returns a channel that fires when it is time to poll for changes by other
// processes. It returns nil, which never fires, if no other process can use the database.
func (d *DB) PollTimer() <-chan time.Time {
	if d.engine.isShared() {
		return time.After(sharedPollInterval)
	}
	return nil
}
