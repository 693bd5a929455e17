package control

import (
	"cmp"
	"context"
	"sync"
	"time"
)

const (
	// DefaultDisconnectAfter is the default of Config.DisconnectAfter.
	DefaultDisconnectAfter = 5 * time.Minute
	// MinDisconnectAfter is its minimum. A replica learns of the others' agents a minute late.
	MinDisconnectAfter = linkGrace

	// maxFlushGap is the time between two successful flushes that counts as an outage of this
	// replica or its database.
	maxFlushGap = 6 * flushInterval
)

// An uptimeTracker notices when this replica could not record its contact with nodes, because
// it was frozen or its database was down. Nodes are not to blame for that silence.
type uptimeTracker struct {
	mu                 sync.Mutex
	lastFlush, resumed time.Time
}

// flushed records that the database has just answered.
func (u *uptimeTracker) flushed(now time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.lastFlush.IsZero() && now.Sub(u.lastFlush) > maxFlushGap {
		u.resumed = now
	}
	u.lastFlush = now
}

func (u *uptimeTracker) resumedAt() time.Time {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.resumed
}

// flushContacts saves when machines were last seen and which nodes are connected.
func (c *Control) flushContacts(ctx context.Context) error {
	if err := c.store.FlushLastSeen(ctx, c.now()); err != nil {
		return err
	}
	if _, err := c.store.ChangeHead(ctx); err != nil { // there may have been nothing to save
		return err
	}
	c.uptime.flushed(c.now())
	return c.SaveLinks(ctx)
}

// emitOutages emits the events for nodes that have disconnected or returned. After an outage of
// the control plane, agents get linkGrace to reconnect, which is longer than their backoff.
func (c *Control) emitOutages(ctx context.Context, now time.Time) error {
	return c.unlessRecovering(func(ctx context.Context) error {
		threshold := cmp.Or(c.cfg.DisconnectAfter, DefaultDisconnectAfter)
		if now.Sub(c.servingSince()) < linkGrace || now.Sub(c.uptime.resumedAt()) < linkGrace {
			threshold = 0
		}
		_, err := c.store.EmitOutages(ctx, now, threshold)
		return err
	})(ctx)
}
