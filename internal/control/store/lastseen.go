package store

import (
	"context"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	TouchRegistrationQuery = db.Define("registrations/seen", `
UPDATE registrations SET last_seen = $2 WHERE server_uuid = $1 AND last_seen < $2`)
	touchNodeQuery = db.Define("nodes/seen", `
UPDATE nodes SET last_seen = $2 WHERE server_uuid = $1 AND state <> 'decommissioned'`)
	setBooterPositionQuery = db.Define("booters/moved", `UPDATE booters SET feed_seq = $2, last_seen = $3 WHERE name = $1`)
	touchKeyQuery          = db.Define("keys/used", `UPDATE api_keys SET last_used = $2 WHERE id = $1`)
)

// LastSeenBuffer buffers updates that do not justify their own transaction: when keys were last
// used, when machines were last seen, and booters' feed positions. A crash loses at
// most the updates since the last flush.
type LastSeenBuffer struct {
	mu       sync.Mutex
	keys     map[string]time.Time
	machines map[string]time.Time
	booters  map[string]FeedPosition
}

// FeedPosition is a booter's position in the change feed and the time it was reported.
type FeedPosition struct {
	Seq   int64
	At    time.Time
	dirty bool // changed since the last flush
}

// RecordBooter records how far a booter has followed the change feed.
func (s *LastSeenBuffer) RecordBooter(name string, seq int64, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.booters == nil {
		s.booters = map[string]FeedPosition{}
	}
	prev := s.booters[name]
	s.booters[name] = FeedPosition{seq, now, prev.dirty || prev.Seq != seq}
}

// BooterPosition returns a booter's buffered feed position, if there is one.
func (s *LastSeenBuffer) BooterPosition(name string) (FeedPosition, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p, ok := s.booters[name]
	return p, ok
}

// DeleteBooter forgets how far the named booter has read the feed of changes that the control plane sends
// to booters. It affects only the copy of that position in memory, and not the database.
func (s *LastSeenBuffer) DeleteBooter(booter string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.booters, booter)
}

// takeChangedBooters returns the positions that changed since the previous call.
func (s *LastSeenBuffer) takeChangedBooters() map[string]FeedPosition {
	s.mu.Lock()
	defer s.mu.Unlock()
	moved := map[string]FeedPosition{}
	for name, p := range s.booters {
		if p.dirty {
			moved[name] = p
			p.dirty = false
			s.booters[name] = p
		}
	}
	return moved
}

// markBooterChanged makes the next flush write a booter's buffered position, after a flush has failed. It
// does not put back the position of the failed flush, because the buffer may hold a newer one by now.
func (s *LastSeenBuffer) markBooterChanged(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p, ok := s.booters[name]; ok {
		p.dirty = true
		s.booters[name] = p
	}
}

// RecordKeyUse records when an API key was last used.
func (s *LastSeenBuffer) RecordKeyUse(id string, now time.Time) { s.recordTime(&s.keys, id, now) }

func (s *LastSeenBuffer) recordTime(m *map[string]time.Time, id string, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if *m == nil {
		*m = map[string]time.Time{}
	}
	if now.After((*m)[id]) {
		(*m)[id] = now
	}
}

func (s *LastSeenBuffer) takeTimes() (keys, machines map[string]time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	keys, machines = s.keys, s.machines
	s.keys, s.machines = nil, nil
	return keys, machines
}

// RecordHeartbeat records in memory that a machine is alive. A periodic flush writes it to
// the database.
func (s *Store) RecordHeartbeat(now time.Time, serverUUID string) {
	s.Seen.recordTime(&s.Seen.machines, serverUUID, now)
}

// LastHeartbeat returns the time of a machine's latest heartbeat that has not been flushed.
func (s *Store) LastHeartbeat(serverUUID string) (time.Time, bool) {
	s.Seen.mu.Lock()
	defer s.Seen.mu.Unlock()
	at, ok := s.Seen.machines[serverUUID]
	return at, ok
}

// FlushLastSeen writes the buffered timestamps and positions, without audit entries.
func (s *Store) FlushLastSeen(ctx context.Context, now time.Time) error {
	keys, machines := s.Seen.takeTimes()
	booters := s.Seen.takeChangedBooters()
	if len(keys)+len(machines)+len(booters) == 0 {
		return nil
	}
	err := s.Write(ctx, "saving last-seen times", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		for id, at := range keys {
			if _, err := t.Exec(touchKeyQuery, id, at); err != nil {
				return err
			}
		}
		for name, p := range booters {
			if _, err := t.Exec(setBooterPositionQuery, name, p.Seq, p.At); err != nil {
				return err
			}
		}
		for id, at := range machines {
			if _, err := t.Exec(TouchRegistrationQuery, id, at); err != nil {
				return err
			}
			if _, err := t.Exec(touchNodeQuery, id, at); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil { // put the updates back into the buffer
		for id, at := range keys {
			s.Seen.RecordKeyUse(id, at)
		}
		for id, at := range machines {
			s.RecordHeartbeat(at, id)
		}
		for name := range booters {
			s.Seen.markBooterChanged(name)
		}
	}
	return err
}
