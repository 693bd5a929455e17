package delivery

import (
	"context"
	"encoding/json"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	linksByNodeQuery = db.DefineBatch("links/some", func(n int) string {
		return `SELECT node_id, linked_at, polled_at, reported_disconnect_seconds FROM node_links WHERE node_id IN (` + store.Placeholders(1, n) + `)`
	})
	putLinksQuery = db.DefineBatch("links/put", func(n int) string {
		return `
INSERT INTO node_links (node_id, linked_at, reported_disconnect_seconds, current_generation, version, capability, boot_id, image, polled_at, broken_at, probed_at, load_summary, clock_skew_seconds) VALUES ` + db.ValuesList(n, 13) + `
ON CONFLICT (node_id) DO UPDATE SET linked_at = excluded.linked_at, reported_disconnect_seconds = excluded.reported_disconnect_seconds, current_generation = excluded.current_generation, version = excluded.version,
 capability = excluded.capability, boot_id = excluded.boot_id, image = excluded.image, polled_at = excluded.polled_at, broken_at = excluded.broken_at, probed_at = excluded.probed_at,
 load_summary = excluded.load_summary, clock_skew_seconds = excluded.clock_skew_seconds`
	})
	disconnectedLinksQuery = db.Define("links/disconnected", `
SELECT l.node_id, l.linked_at FROM node_links l JOIN nodes n ON n.node_id = l.node_id
WHERE l.linked_at <= $1 AND l.reported_disconnect_seconds < $2 AND n.state <> 'decommissioned' AND n.policy <> 'expunged' ORDER BY l.linked_at`)
	countNodesQuery       = db.Define("links/count-nodes", `SELECT COUNT(*) FROM nodes WHERE state <> 'decommissioned'`)
	getLoadQuery          = db.Define("links/load", `SELECT load_summary FROM node_links WHERE node_id = $1`)
	futureLinksQuery      = db.Define("links/ahead", `SELECT 1 FROM node_links WHERE linked_at > $1 LIMIT 1`)
	resetFutureLinksQuery = db.Define("links/set-back", `UPDATE node_links SET linked_at = $1 WHERE linked_at > $2`)
	markLinkReportedQuery = db.Define("links/mark-reported", `UPDATE node_links SET reported_disconnect_seconds = $2 WHERE node_id = $1 AND reported_disconnect_seconds < $2 AND linked_at = $3`)
)

// NodeSeen records when a node's agent last polled the control plane, and the poll's
// contents.
type NodeSeen struct {
	NodeID string
	At     time.Time
	Poll   api.LinkPoll
	Load   *api.Load // may be nil
	// ClockSkew is how far the node's clock is ahead.
	ClockSkew time.Duration
	// PolledAt, ProbedAt and Broken are as in api.NodeLink.
	PolledAt, ProbedAt time.Time
	Broken             bool
}

// DisconnectThresholds lists the durations of disconnection after which an event is emitted.
var DisconnectThresholds = []time.Duration{5 * time.Minute, time.Hour, 24 * time.Hour, 7 * 24 * time.Hour}

// SaveLinks stores when nodes were last connected. It emits a reconnection event for
// nodes that were reported as disconnected.
func (s *Service) SaveLinks(ctx context.Context, now time.Time, seen []NodeSeen) error {
	return s.saveLinks(ctx, now, seen, true)
}

// SaveEvidence is like SaveLinks for one node whose ProbedAt has changed. Unlike
// SaveLinks, it wakes the planner.
func (s *Service) SaveEvidence(ctx context.Context, now time.Time, seen NodeSeen) error {
	return s.saveLinks(ctx, now, []NodeSeen{seen}, false)
}

// microsOrZero returns t as it is stored in columns where 0 means never.
func microsOrZero(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return db.Micros(t)
}

func (s *Service) saveLinks(ctx context.Context, now time.Time, seen []NodeSeen, lastSeenOnly bool) error {
	return s.Write(ctx, "saving nodes' last-connected times", now, api.SystemCaller, func(t *store.Tx) error {
		t.LastSeenOnly = lastSeenOnly
		var keys, rows []any
		for _, n := range seen {
			keys = append(keys, n.NodeID)
		}
		type link struct{ at, polledAt, reportedAfter int64 }
		stored := map[string]link{}
		if err := t.EachBatch(linksByNodeQuery, keys, func(scan func(...any) error) error {
			var id string
			var l link
			err := scan(&id, &l.at, &l.polledAt, &l.reportedAfter)
			stored[id] = l
			return err
		}); err != nil {
			return err
		}
		for _, n := range seen {
			prev := stored[n.NodeID]
			// The latest poll decides, because a replica may notice that an abandoned poll
			// has broken long after the agent moved to another.
			at, polledAt, brokenAt := db.Micros(n.At), microsOrZero(n.PolledAt), int64(0)
			superseded := prev.polledAt > polledAt || prev.polledAt == polledAt && prev.at > at
			if superseded && max(prev.at, prev.polledAt) <= db.Micros(now.Add(store.MaxClockSkew)) {
				continue
			}
			if n.Broken {
				brokenAt = at
			}
			var load []byte
			if n.Load != nil {
				load, _ = json.Marshal(n.Load) // it was decoded from JSON
			}
			rows = append(rows, n.NodeID, at, 0, n.Poll.CurrentGeneration, n.Poll.Version, n.Poll.Capability, n.Poll.BootID, n.Poll.Image, polledAt, brokenAt, microsOrZero(n.ProbedAt), string(load), int64(n.ClockSkew/time.Second))
			if prev.reportedAfter == 0 {
				continue
			}
			if _, err := t.Audit("reconnected", store.NodeSubject(n.NodeID), db.Detail{"away_since": db.FromMicros(prev.at)}); err != nil {
				return err
			}
		}
		_, err := t.ExecBatch(putLinksQuery, 13, rows)
		return err
	})
}

// SaveNewLink stores a connection at once if it is the node's first, because commands
// are refused while a node has no stored link. Concurrent calls share a commit. Later
// connections are left to SaveLinks, so agents that return after a restart cause no
// write here.
func (s *Service) SaveNewLink(ctx context.Context, seen NodeSeen) error {
	var stored *api.NodeLink
	err := s.Read(ctx, "reading a node's connection", func(r *db.ReadTx) (err error) {
		stored, err = store.FindLink(r, seen.NodeID)
		return err
	})
	if err != nil || stored != nil {
		return err
	}
	return s.SaveLinks(ctx, seen.At, []NodeSeen{seen})
}

// CountNodes returns the number of nodes whose agents may connect.
func (s *Service) CountNodes(ctx context.Context) (n int, err error) {
	err = s.Read(ctx, "counting nodes", func(r *db.ReadTx) error {
		_, err := r.Get(countNodesQuery, nil, &n)
		return err
	})
	return n, err
}

// NodeLoad returns a node's stored load summary, or nil if it has none.
func (s *Service) NodeLoad(ctx context.Context, nodeID string) (load *api.Load, err error) {
	err = s.Read(ctx, "reading a node's load", func(r *db.ReadTx) error {
		var text string
		if _, err := r.Get(getLoadQuery, []any{nodeID}, &text); err != nil || text == "" {
			return err
		}
		return json.Unmarshal([]byte(text), &load)
	})
	return load, err
}

// EmitDisconnected emits an event for each disconnected node, once per threshold in
// DisconnectThresholds. It returns the number of events.
func (s *Service) EmitDisconnected(ctx context.Context, now time.Time) (emitted int, err error) {
	if err := s.resetFutureLinkTimes(ctx, now); err != nil {
		return 0, err
	}
	for _, limit := range slices.Backward(DisconnectThresholds) { // longest first, so a node that is gone for a week gets no one-hour event
		n, err := s.emitDisconnectedAfter(ctx, now, limit)
		if emitted += n; err != nil {
			return emitted, err
		}
	}
	return emitted, nil
}

// resetFutureLinkTimes resets nodes' last-connected times that lie in the future to
// now. They came from a clock that was ahead, so the true time is unknown.
func (s *Service) resetFutureLinkTimes(ctx context.Context, now time.Time) error {
	ahead, horizon := false, db.Micros(now.Add(store.MaxClockSkew))
	if err := s.Read(ctx, "finding nodes whose last-connected time is in the future", func(r *db.ReadTx) (err error) {
		ahead, err = r.Get(futureLinksQuery, []any{horizon}, new(int))
		return err
	}); err != nil || !ahead {
		return err
	}
	return s.Write(ctx, "resetting last-connected times that are in the future", now, api.SystemCaller, func(t *store.Tx) error {
		_, err := t.Exec(resetFutureLinksQuery, db.Micros(now), horizon)
		return err
	})
}

func (s *Service) emitDisconnectedAfter(ctx context.Context, now time.Time, limit time.Duration) (emitted int, err error) {
	type disconnected struct {
		node string
		at   int64
	}
	var due []disconnected
	seconds := int64(limit / time.Second)
	if err := s.Read(ctx, "finding disconnected nodes", func(r *db.ReadTx) error {
		due = due[:0]
		return r.Each(disconnectedLinksQuery, []any{db.Micros(now.Add(-limit)), seconds}, func(scan func(...any) error) error {
			var a disconnected
			err := scan(&a.node, &a.at)
			due = append(due, a)
			return err
		})
	}); err != nil || len(due) == 0 {
		return 0, err
	}
	err = s.Write(ctx, "recording disconnected nodes", now, api.SystemCaller, func(t *store.Tx) error {
		emitted = 0
		for _, a := range due {
			n, err := t.Exec(markLinkReportedQuery, a.node, seconds, a.at)
			if err != nil {
				return err
			}
			if n == 0 {
				continue // it reconnected, or another replica emitted the event
			}
			emitted++
			if _, err := t.Audit("disconnected", store.NodeSubject(a.node), db.Detail{"since": db.FromMicros(a.at), "seconds": seconds}); err != nil {
				return err
			}
		}
		return nil
	})
	return emitted, err
}

// RecordCertificate audits the issuance of a node certificate. caGeneration is as in
// store.Tx.SetNodeAuthority.
func (s *Service) RecordCertificate(ctx context.Context, now time.Time, by api.Caller, nodeID, serial, key string, notAfter time.Time, caGeneration int64) error {
	return s.Write(ctx, "recording a certificate", now, by, func(t *store.Tx) error {
		if err := t.SetNodeAuthority(nodeID, caGeneration); err != nil {
			return err
		}
		_, err := t.Audit("sign_certificate", store.NodeSubject(nodeID), db.Detail{"serial": serial, "public_key_sha256": key, "not_after": notAfter, "api_key": by.KeyID})
		return err
	})
}
