package booter

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

// A change is an event on a new machine's AMQP connection to the booter (its session), which must be
// reported to the control plane. If the field name is set, the connection that owned the AMQP queue
// of that name has ended, and no other has taken the queue over. Otherwise the booter has rejected a
// client that claimed to be the machine.
type change struct {
	uuid string
	name string
	api.SessionChange
}

// sessionChanges holds the ended and rejected connections of new machines that the booter has yet to
// report to the control plane. Only the newest change is kept for each machine and AMQP queue name.
// All control plane calls about a machine are made under that machine's lock, which keeps them in order.
type sessionChanges struct {
	mu        *sync.Mutex
	pending   map[string]map[string]change // by machine UUID, then by queue name
	announced map[string]string            // ID of the connection last announced to the control plane, by queue name
	locks     *machineLocks
	more      chan struct{} // signaled when a change is added
}

// maxPending limits the number of machines with unreported session changes, and so the memory that
// an attacker can make the booter use by connecting with invented UUIDs.
const maxPending = 1024

func newSessionChanges() sessionChanges {
	return sessionChanges{mu: new(sync.Mutex), pending: map[string]map[string]change{}, announced: map[string]string{},
		locks: new(machineLocks), more: make(chan struct{}, 1)}
}

// add queues changes for reporting. Each replaces an unreported change of the same machine and queue name.
func (s *sessionChanges) add(cs ...change) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range cs {
		if s.pending[c.uuid] == nil {
			// A rejected client can claim any UUID, so rejections are dropped at the limit. The ends
			// of sessions are always kept, because the number of connections bounds them.
			if c.name == "" && len(s.pending) >= maxPending {
				continue
			}
			s.pending[c.uuid] = map[string]change{}
		}
		s.pending[c.uuid][c.name] = c
	}
	trySignal(s.more)
}

// markAnnounced records that the connection with the given session ID, which owns the named queue,
// is about to be announced to the control plane. The end of that connection must then be reported.
func (s *sessionChanges) markAnnounced(name, session string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.announced[name] = session
}

// takePending removes and returns a machine's unreported session changes. It omits the
// end of a connection that was never announced to the control plane.
func (s *sessionChanges) takePending(uuid string) []change {
	s.mu.Lock()
	defer s.mu.Unlock()
	var out []change
	for _, c := range s.pending[uuid] {
		if c.name != "" { // a connection has ended
			// Lost is the ID of the ended session. It is already set if an earlier report of c failed.
			if c.Lost == "" {
				c.Lost = s.announced[c.name]
			}
			delete(s.announced, c.name)
			if c.Lost == "" {
				continue
			}
		}
		out = append(out, c)
	}
	delete(s.pending, uuid)
	return out
}

func (s *sessionChanges) pendingMachines() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.pending))
}

// flushChanges reports a machine's pending session changes, and keeps those that fail
// with a transient error. The caller holds the machine's lock.
func (b *Bus) flushChanges(ctx context.Context, uuid string) error {
	all := b.changes.takePending(uuid)
	for i, c := range all {
		err := b.o.Control.SessionChanged(ctx, uuid, c.SessionChange)
		if err != nil && isTransient(err) {
			b.changes.add(all[i:]...)
			return err
		}
		// A permanent error, such as 404 or 409, counts as reported: the change affects no registration.
		b.counts.add("bus_session_changes")
	}
	return nil
}

// reportChanges tells the control plane about new machines whose connections to the booter have
// ended or were rejected, until ctx is canceled.
func (b *Bus) reportChanges(ctx context.Context) {
	for retries := 0; ; {
		select {
		case <-b.changes.more:
		case <-ctx.Done():
			return
		}
		failed := false
		for _, uuid := range b.changes.pendingMachines() {
			unlock := b.changes.locks.lock(uuid)
			if err := b.flushChanges(ctx, uuid); err != nil {
				failed = true
			}
			unlock()
		}
		if !failed {
			retries = 0
			// A rejected machine reconnects every second, so batch the reports.
			if ctxtime.Sleep(ctx, time.Second) != nil {
				return
			}
			continue
		}
		if ctxtime.Sleep(ctx, retryDelay(retries)) != nil {
			return
		}
		retries++
		trySignal(b.changes.more)
	}
}

// busCounters counts the events of the booter's AMQP server by name, and rate-limits its log lines.
type busCounters struct {
	mu         sync.Mutex
	names      map[string]int64
	lastLogged map[string]time.Time
	limiter    logLimiter
}

func newBusCounters() *busCounters {
	return &busCounters{names: map[string]int64{}, lastLogged: map[string]time.Time{}, limiter: newLogLimiter()}
}

func (c *busCounters) add(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.names[name]++
}

func (c *busCounters) snapshot() map[string]int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return maps.Clone(c.names)
}

// suppressLog reports whether to drop a log line, because the same key was logged
// within ten seconds or the overall rate is exceeded. The overall limit is needed
// because clients control the keys.
func (c *busCounters) suppressLog(key string, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if t, ok := c.lastLogged[key]; ok && now.Sub(t) < 10*time.Second {
		return true
	}
	if !c.limiter.allow(now) {
		c.names["bus_logs_suppressed"]++
		return true
	}
	if len(c.lastLogged) > 1024 {
		clear(c.lastLogged)
	}
	c.lastLogged[key] = now
	return false
}
