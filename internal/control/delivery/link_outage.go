package delivery

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// contactsTable is a subquery for the time of the last contact with each node in the fleet. That is the
// later of its agent's last poll (linked_at) and its last heartbeat (last_seen), or the node's creation
// if there has been neither.
const contactsTable = `(
SELECT n.node_id, n.disconnected_since,
 CASE WHEN l.linked_at IS NULL THEN COALESCE(n.last_seen, n.created_at)
  WHEN n.last_seen > l.linked_at THEN n.last_seen
  ELSE l.linked_at END AS contact
FROM nodes n LEFT JOIN node_links l ON l.node_id = n.node_id
WHERE n.state <> 'decommissioned' AND n.policy <> 'expunged') contacts`

var (
	outageChangesQuery = db.Define("outages/changes", `SELECT node_id, contact, disconnected_since FROM `+contactsTable+`
WHERE disconnected_since IS NULL AND contact <= $1 OR contact > disconnected_since OR contact > $2 ORDER BY contact, node_id`)
	oldestContactQuery = db.Define("outages/oldest-contact", `SELECT min(contact) FROM `+contactsTable+` WHERE disconnected_since IS NULL`)
	anyReturnQuery     = db.Define("outages/any-return", `SELECT EXISTS (SELECT 1 FROM `+contactsTable+`
WHERE disconnected_since IS NOT NULL AND contact > disconnected_since)`)
	setOutageQuery       = db.Define("outages/set", `UPDATE nodes SET disconnected_since = $2 WHERE node_id = $1`)
	resetFutureLinkQuery = db.Define("links/set-back", `UPDATE node_links SET linked_at = $2 WHERE node_id = $1 AND linked_at > $2`)
	resetFutureSeenQuery = db.Define("nodes/set-back", `UPDATE nodes SET last_seen = $2 WHERE node_id = $1 AND COALESCE(last_seen, created_at) > $2`)
)

// An outageChange is a node that has gone silent, has returned, or has a last contact in the future.
type outageChange struct {
	node    string
	contact time.Time
	since   *time.Time // the start of the node's recorded outage, or nil if it has none
}

// EmitOutages emits an event for each node that has been silent for the given threshold, once per outage,
// and another event when the node returns. With a threshold of 0 it emits only the events for nodes that
// return. The result is the number of new outages.
func (s *Service) EmitOutages(ctx context.Context, now time.Time, threshold time.Duration) (begun int, err error) {
	var changes []outageChange
	if err := s.Read(ctx, "finding disconnected nodes", func(r *db.ReadTx) (err error) {
		changes, err = s.findOutageChanges(r, now, threshold)
		return err
	}); err != nil {
		return 0, err
	}
	if len(changes) == 0 {
		return 0, nil
	}
	err = s.Write(ctx, "recording disconnected nodes", now, api.SystemCaller, func(t *store.Tx) error {
		begun = 0 // the transaction may be retried
		// Read again, because another replica may have recorded the changes meanwhile.
		changes, err := s.findOutageChanges(t, now, threshold)
		if err != nil {
			return err
		}
		for _, c := range changes {
			switch {
			case clock.IsFuture(c.contact, now):
				err = resetFutureContact(t, c.node)
			case c.since != nil:
				err = recordOutage(t, c.node, nil, "outage_ended", db.Detail{"away_since": *c.since})
			default:
				begun++
				err = recordOutage(t, c.node, c.contact, "outage_began", db.Detail{"since": c.contact, "seconds": int64(threshold / time.Second)})
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	return begun, err
}

// findOutageChanges returns the nodes that have been silent for the given threshold, have returned from
// an outage, or have a last contact in the future. A silent node gets extra time for the periods in
// which the control plane was overloaded or stalled, and so may have failed to hear it.
func (s *Service) findOutageChanges(from db.Querier, now time.Time, threshold time.Duration) (all []outageChange, err error) {
	behind := s.Presence.Lag.Periods(now)
	var silentSince int64
	if threshold > 0 {
		silentSince = db.Micros(now.Add(-threshold))
	}
	err = from.Each(outageChangesQuery, []any{silentSince, clock.Horizon(now, 0)}, func(scan db.Scan) error {
		var c outageChange
		err := scan(&c.node, &c.contact, &c.since)
		if c.since != nil || c.contact.After(now) || !now.Before(behind.SilenceDeadline(c.contact, threshold)) {
			all = append(all, c)
		}
		return err
	})
	return all, err
}

// recordOutage stores the start of a node's outage, and audits the change. outageStart is a time.Time,
// or nil to end the outage.
func recordOutage(t *store.Tx, node string, outageStart any, action string, d db.Detail) error {
	if err := t.UpdateOne(setOutageQuery, node, outageStart); err != nil {
		return err
	}
	_, err := t.Audit(action, store.NodeSubject(node), d)
	return err
}

// resetFutureContact sets a node's last contact to now. The stored time came from a clock that was ahead,
// so the true time is unknown.
func resetFutureContact(t *store.Tx, node string) error {
	if _, err := t.Exec(resetFutureLinkQuery, node, t.Now); err != nil {
		return err
	}
	_, err := t.Exec(resetFutureSeenQuery, node, t.Now)
	return err
}

const (
	// DefaultOutageAfter is the default of Config.OutageAfter.
	DefaultOutageAfter = 5 * time.Minute
	// MinOutageAfter is the minimum of Config.OutageAfter. A shorter time would report false outages,
	// because a replica learns a minute late of the agents that are connected to other replicas.
	MinOutageAfter = api.NodeSilence
)

// flushContacts saves when machines were last seen and which nodes are connected.
func (s *Service) flushContacts(ctx context.Context) error {
	if err := s.FlushLastSeen(ctx, s.Now()); err != nil {
		return err
	}
	// Check that the database answers, because the flush does not touch it if there is nothing to save.
	if _, err := s.ChangeHead(ctx); err != nil {
		return err
	}
	if !s.Clock.Simulated() {
		s.Presence.Lag.Flushed(s.Now()) // a long gap between these calls counts as a stall of this replica
	}
	return s.SaveLinks(ctx)
}

// emitOutages emits the events for outages that have begun or ended. It reports no new outage
// during the first api.NodeSilence after this replica began to serve. That is longer than the agents'
// pause between connection attempts, so they have time to reconnect.
func (s *Service) emitOutages(ctx context.Context, now time.Time) error {
	return s.History.UnlessRecovering(ctx, func(ctx context.Context) error {
		if s.outageLull.Load().includes(now) {
			anyReturn, err := db.Load(ctx, s.Read, "finding returned nodes", func(r *db.ReadTx) (found bool, err error) {
				_, err = r.Get(anyReturnQuery, nil, &found)
				return found, err
			})
			if err != nil {
				return err
			}
			if !anyReturn {
				return nil
			}
		}
		threshold := s.outageAfter
		if now.Sub(s.History.ServingSince()) < api.NodeSilence {
			threshold = 0 // report only the nodes that have returned
		}
		if _, err := s.EmitOutages(ctx, now, threshold); err != nil {
			return err
		}
		return s.findLull(ctx, now)
	})
}

// A lull is a period in which no outage can begin, because every node without one was heard too recently.
// During a lull, emitOutages reads only the nodes that are in an outage, instead of the whole fleet.
type lull struct{ from, until time.Time }

// maxLull bounds the time until a last contact that lies in the future is corrected.
const maxLull = time.Minute

// includes reports whether t is within l, which may be nil.
func (l *lull) includes(t time.Time) bool { return l != nil && !t.Before(l.from) && t.Before(l.until) }

// findLull records the lull that begins now. It is empty if an outage is already due.
func (s *Service) findLull(ctx context.Context, now time.Time) error {
	oldest, err := db.Load(ctx, s.Read, "finding the longest silence", func(r *db.ReadTx) (oldest *time.Time, err error) {
		_, err = r.Get(oldestContactQuery, nil, &oldest)
		return oldest, err
	})
	if err != nil {
		return err
	}
	length := maxLull
	if oldest != nil {
		length = min(length, oldest.Add(s.outageAfter).Sub(now))
	}
	now = now.Round(0) // compare by the wall clock, as the stored times do
	s.outageLull.Store(&lull{now, now.Add(length)})
	return nil
}
