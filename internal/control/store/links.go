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

// beyond is later than anything can be put off to that is tried again after the
// longest pause, at most: what is, was put off by a clock that was ahead, and would
// wait for as long as that was.
func beyond(now time.Time, longest time.Duration) time.Time { return now.Add(longest + clocksApart) }

// A NodeSeen is a node that was linked, and what its host said then.
type NodeSeen struct {
	NodeID string
	At     time.Time
	Said   api.LinkPoll
}

// AwayAfter are the times after which a node that is not linked is told of.
var AwayAfter = []time.Duration{5 * time.Minute, time.Hour, 24 * time.Hour, 7 * 24 * time.Hour}

// clocksApart is by how much the clocks of control planes may differ. What is of a
// later time was written by one whose clock was ahead, and has been set right since.
const clocksApart = 2 * time.Minute

// KeepLinks writes when nodes were last linked. Of one that was told to be away
// it records that it is back.
func (s *Store) KeepLinks(ctx context.Context, now time.Time, seen []NodeSeen) error {
	return s.write(ctx, "keeping when nodes were last linked", now, api.SystemCaller, func(t *tx) error {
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
				continue // another control plane heard it later
			}
			fresh = append(fresh, n.NodeID, micro(n.At), 0, n.Said.CurrentGeneration, n.Said.Version, n.Said.Capability, n.Said.BootID)
			if was.told == 0 {
				continue
			}
			if _, err := t.record("back", nodeSubject(n.NodeID), detail{"away_since": fromMicro(was.at)}); err != nil {
				return err
			}
		}
		_, err := t.execRows(putLinks, 7, fresh)
		return err
	})
}

// TellAway records of each node that is away for so long that it is worth
// telling, once for each of AwayAfter. It tells how many it told of.
func (s *Store) TellAway(ctx context.Context, now time.Time) (told int, err error) {
	if err := s.setLinksBack(ctx, now); err != nil {
		return 0, err
	}
	for _, limit := range slices.Backward(AwayAfter) { // whoever is away for a week is not told to be away for an hour
		n, err := s.tellAway(ctx, now, limit)
		if told += n; err != nil {
			return told, err
		}
	}
	return told, nil
}

// setLinksBack has whoever was last linked at a time that is yet to come be away
// from now on: that was written by a clock that was ahead, and when it really was,
// nobody knows.
func (s *Store) setLinksBack(ctx context.Context, now time.Time) error {
	ahead, ever := false, micro(now.Add(clocksApart))
	if err := s.read(ctx, "looking for links of a clock that was ahead", func(r *reading) (err error) {
		ahead, err = r.get(linksAhead, []any{ever}, new(int))
		return err
	}); err != nil || !ahead {
		return err
	}
	return s.write(ctx, "setting links of a clock that was ahead back", now, api.SystemCaller, func(t *tx) error {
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
	if err := s.read(ctx, "looking for nodes that are away", func(r *reading) error {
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
	err = s.write(ctx, "telling that nodes are away", now, api.SystemCaller, func(t *tx) error {
		told = 0
		for _, a := range due {
			n, err := t.exec(tellLink, a.node, seconds, a.at)
			if err != nil {
				return err
			}
			if n == 0 {
				continue // it is back, or another control plane was faster
			}
			told++
			if _, err := t.record("away", nodeSubject(a.node), detail{"since": fromMicro(a.at), "seconds": seconds}); err != nil {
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

// findLinks are the links of all nodes that were ever linked.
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

// findLink is one node's; nil: it was never linked.
func findLink(from source, nodeID string) (l *api.NodeLink, err error) {
	err = from.each(getLink, []any{nodeID}, func(scan func(...any) error) error {
		l, err = scanLink(scan)
		return err
	})
	return l, err
}

// RecordCertificate keeps in the audit that a node got a certificate.
func (s *Store) RecordCertificate(ctx context.Context, now time.Time, by api.Caller, nodeID, serial, key string, notAfter time.Time) error {
	return s.write(ctx, "recording a certificate", now, by, func(t *tx) error {
		_, err := t.record("sign_certificate", nodeSubject(nodeID), detail{"serial": serial, "public_key_sha256": key, "not_after": notAfter, "api_key": by.KeyID})
		return err
	})
}
