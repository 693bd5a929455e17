package store

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
)

var (
	heldGeneration = define("links/holds", `SELECT holds FROM node_links WHERE node_id = $1`)
	getLink        = define("links/get", `SELECT linked_at, told, holds, version, capability FROM node_links WHERE node_id = $1`)
	allLinks       = define("links/list", `SELECT node_id, linked_at, told, holds, version, capability FROM node_links`)
	someLinks      = defineMany("links/some", func(n int) string {
		return `SELECT node_id, linked_at, told FROM node_links WHERE node_id IN (` + placeholders(1, n) + `)`
	})
	putLinks = defineMany("links/put", func(n int) string {
		return `
INSERT INTO node_links (node_id, linked_at, told, holds, version, capability, boot_id) VALUES ` + rows(n, 7) + `
ON CONFLICT (node_id) DO UPDATE SET linked_at = excluded.linked_at, told = excluded.told, holds = excluded.holds, version = excluded.version,
 capability = excluded.capability, boot_id = excluded.boot_id`
	})
	linksAway = define("links/away", `
SELECT l.node_id, l.linked_at FROM node_links l JOIN nodes n ON n.node_id = l.node_id
WHERE l.linked_at <= $1 AND l.told < $2 AND n.state <> 'decommissioned' AND n.policy <> 'expunged' ORDER BY l.linked_at`)
	linksAhead = define("links/ahead", `SELECT 1 FROM node_links WHERE linked_at > $1 LIMIT 1`)
	setBack    = define("links/set-back", `UPDATE node_links SET linked_at = $1 WHERE linked_at > $2`)
	tellLink   = define("links/tell", `UPDATE node_links SET told = $2 WHERE node_id = $1 AND told < $2 AND linked_at = $3`)
)

// beyond returns the latest plausible retry time, given the longest backoff. A later
// time was written by a clock that was ahead, and must be treated as due or it would
// wait out the clock error.
func beyond(now time.Time, longest time.Duration) time.Time { return now.Add(longest + clocksApart) }

// NodeSeen records when a node's agent last polled its link, and the poll's contents.
type NodeSeen struct {
	NodeID string
	At     time.Time
	Said   api.LinkPoll
}

// AwayAfter lists the durations of disconnection after which an event is emitted.
var AwayAfter = []time.Duration{5 * time.Minute, time.Hour, 24 * time.Hour, 7 * 24 * time.Hour}

// clocksApart is the tolerated clock skew between replicas. A timestamp further in the
// future came from a clock that was ahead and has since been corrected.
const clocksApart = 2 * time.Minute

// KeepLinks stores when nodes were last connected. It emits a reconnection event for
// nodes that were reported as disconnected.
func (s *Store) KeepLinks(ctx context.Context, now time.Time, seen []NodeSeen) error {
	return s.write(ctx, "saving node link times", now, api.SystemCaller, func(t *tx) error {
		t.heard = true
		var keys, fresh []any
		for _, n := range seen {
			keys = append(keys, n.NodeID)
		}
		type link struct{ at, told int64 }
		had := map[string]link{}
		if err := t.eachOf(someLinks, keys, func(scan func(...any) error) error {
			var id string
			var l link
			err := scan(&id, &l.at, &l.told)
			had[id] = l
			return err
		}); err != nil {
			return err
		}
		for _, n := range seen {
			was := had[n.NodeID]
			if was.at > micro(n.At) && was.at <= micro(now.Add(clocksApart)) {
				continue // another replica has a later timestamp
			}
			fresh = append(fresh, n.NodeID, micro(n.At), 0, n.Said.CurrentGeneration, n.Said.Version, n.Said.Capability, n.Said.BootID)
			if was.told == 0 {
				continue
			}
			if _, err := t.record("reconnected", nodeSubject(n.NodeID), detail{"away_since": fromMicro(was.at)}); err != nil {
				return err
			}
		}
		_, err := t.execRows(putLinks, 7, fresh)
		return err
	})
}

// TellAway emits an event for each disconnected node, once per threshold in AwayAfter.
// It returns the number of events.
func (s *Store) TellAway(ctx context.Context, now time.Time) (told int, err error) {
	if err := s.setLinksBack(ctx, now); err != nil {
		return 0, err
	}
	for _, limit := range slices.Backward(AwayAfter) { // longest first, so a node that is gone for a week gets no one-hour event
		n, err := s.tellAway(ctx, now, limit)
		if told += n; err != nil {
			return told, err
		}
	}
	return told, nil
}

// setLinksBack resets link times that lie in the future to now. They came from a clock
// that was ahead, so the true time is unknown.
func (s *Store) setLinksBack(ctx context.Context, now time.Time) error {
	ahead, ever := false, micro(now.Add(clocksApart))
	if err := s.read(ctx, "finding link times in the future", func(r *reading) (err error) {
		ahead, err = r.get(linksAhead, []any{ever}, new(int))
		return err
	}); err != nil || !ahead {
		return err
	}
	return s.write(ctx, "resetting link times in the future", now, api.SystemCaller, func(t *tx) error {
		_, err := t.exec(setBack, micro(now), ever)
		return err
	})
}

func (s *Store) tellAway(ctx context.Context, now time.Time, limit time.Duration) (told int, err error) {
	type away struct {
		node string
		at   int64
	}
	var due []away
	seconds := int64(limit / time.Second)
	if err := s.read(ctx, "finding disconnected nodes", func(r *reading) error {
		due = due[:0]
		return r.each(linksAway, []any{micro(now.Add(-limit)), seconds}, func(scan func(...any) error) error {
			var a away
			err := scan(&a.node, &a.at)
			due = append(due, a)
			return err
		})
	}); err != nil || len(due) == 0 {
		return 0, err
	}
	err = s.write(ctx, "recording disconnected nodes", now, api.SystemCaller, func(t *tx) error {
		told = 0
		for _, a := range due {
			n, err := t.exec(tellLink, a.node, seconds, a.at)
			if err != nil {
				return err
			}
			if n == 0 {
				continue // it reconnected, or another replica emitted the event
			}
			told++
			if _, err := t.record("disconnected", nodeSubject(a.node), detail{"since": fromMicro(a.at), "seconds": seconds}); err != nil {
				return err
			}
		}
		return nil
	})
	return told, err
}

func scanLink(scan func(...any) error, dest ...any) (*api.NodeLink, error) {
	var l api.NodeLink
	var at int64
	err := scan(append(dest, &at, new(int64), &l.CurrentGeneration, &l.Version, &l.Capability)...)
	l.LastLinked = fromMicro(at)
	return &l, err
}

// findLinks returns the link of every node that has ever connected.
func findLinks(from source) (map[string]*api.NodeLink, error) {
	all := map[string]*api.NodeLink{}
	err := from.each(allLinks, nil, func(scan func(...any) error) error {
		var id string
		l, err := scanLink(scan, &id)
		all[id] = l
		return err
	})
	return all, err
}

// findLink returns a node's link, or nil if it has never connected.
func findLink(from source, nodeID string) (l *api.NodeLink, err error) {
	err = from.each(getLink, []any{nodeID}, func(scan func(...any) error) error {
		l, err = scanLink(scan)
		return err
	})
	return l, err
}

// RecordCertificate audits the issuance of a node certificate.
func (s *Store) RecordCertificate(ctx context.Context, now time.Time, by api.Caller, nodeID, serial, key string, notAfter time.Time) error {
	return s.write(ctx, "recording a certificate", now, by, func(t *tx) error {
		_, err := t.record("sign_certificate", nodeSubject(nodeID), detail{"serial": serial, "public_key_sha256": key, "not_after": notAfter, "api_key": by.KeyID})
		return err
	})
}
