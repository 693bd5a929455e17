package delivery

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/clock"
)

var (
	linksByNodeQuery = db.DefineBatch("links/some", func(n int) string {
		return `SELECT node_id, linked_at, polled_at, restarted_at, boot_id FROM node_links WHERE node_id IN (` + store.Placeholders(1, n) + `)`
	})
	putLinksQuery = db.DefineBatch("links/put", func(n int) string {
		return `
INSERT INTO node_links (node_id, linked_at,
 current_generation, version, capability, boot_id, image,
 polled_at, broken_at, probed_at,
 load_summary, clock_skew_seconds,
 zone_version, peers_version, shared_error, replica_id) VALUES ` + db.ValuesList(n, linkColumns) + `
ON CONFLICT (node_id) DO UPDATE SET linked_at = excluded.linked_at,
 current_generation = excluded.current_generation, version = excluded.version, capability = excluded.capability,
 boot_id = excluded.boot_id, image = excluded.image,
 polled_at = excluded.polled_at, broken_at = excluded.broken_at, probed_at = excluded.probed_at,
 load_summary = excluded.load_summary, clock_skew_seconds = excluded.clock_skew_seconds,
 zone_version = excluded.zone_version, peers_version = excluded.peers_version, shared_error = excluded.shared_error,
 replica_id = excluded.replica_id,
 restarted_at = CASE WHEN node_links.boot_id = excluded.boot_id THEN node_links.restarted_at ELSE excluded.polled_at END`
	})
	countNodesQuery       = db.Define("links/count-nodes", `SELECT COUNT(*) FROM nodes WHERE state <> 'decommissioned'`)
	getLoadQuery          = db.Define("links/load", `SELECT load_summary FROM node_links WHERE node_id = $1`)
	allLoadsQuery         = db.Define("links/loads", `SELECT node_id, load_summary FROM node_links WHERE load_summary <> ''`)
	setNodeAuthorityQuery = db.Define("authorities/set-node", `UPDATE nodes SET ca_version = $2 WHERE node_id = $1 AND ca_version <> $2`)
	agentVersionsQuery    = db.Define("links/versions", `
SELECT l.version, l.capability, count(*) AS nodes
FROM node_links l
JOIN nodes n ON n.node_id = l.node_id
WHERE n.state <> 'decommissioned' AND n.policy <> 'expunged'
GROUP BY l.version, l.capability`)
)

// linkColumns is the number of values in each row of putLinksQuery.
const linkColumns = 16

// WriteLinks stores when nodes were last connected, without waking the planner.
func (s *Service) WriteLinks(ctx context.Context, now time.Time, seen []presence.NodeSeen) error {
	return s.saveLinks(ctx, now, seen, true)
}

// SaveEvidence stores the connection state of one node at once, and wakes the planner. It is for changes
// that the planner may be waiting for, such as a new health probe or a restart.
func (s *Service) SaveEvidence(ctx context.Context, now time.Time, seen presence.NodeSeen) error {
	return s.saveLinks(ctx, now, []presence.NodeSeen{seen}, false)
}

// microsOrZero returns t as it is stored in columns where 0 means never.
func microsOrZero(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return db.Micros(t)
}

// saveLinks stores nodes' connection states, except where another replica has stored a newer one. If
// lastSeenOnly is set, the commit does not wake the planner.
func (s *Service) saveLinks(ctx context.Context, now time.Time, seen []presence.NodeSeen, lastSeenOnly bool) error {
	renewals := s.renewals.of(seen)
	err := s.Write(ctx, "saving nodes' last-connected times", now, api.SystemCaller, func(t *store.Tx) error {
		t.LastSeenOnly = lastSeenOnly
		if err := saveRenewals(t, renewals); err != nil {
			return err
		}
		var keys, rows []any
		for _, n := range seen {
			keys = append(keys, n.NodeID)
		}
		type link struct {
			at, polledAt, restartedAt int64
			bootID                    string
		}
		stored := map[string]link{}
		if err := t.EachBatch(linksByNodeQuery, keys, func(scan db.Scan) error {
			var id string
			var l link
			if err := scan(&id, &l.at, &l.polledAt, &l.restartedAt, &l.bootID); err != nil {
				return err
			}
			stored[id] = l
			s.Presence.NoteStoredPoll(id, presence.StoredPoll{BootID: l.bootID, PolledAt: db.FromMicros(l.polledAt)})
			return nil
		}); err != nil {
			return err
		}

		var restarts []nodeRestart
		for _, n := range seen {
			prev := stored[n.NodeID]
			// Skip the node if its stored state is newer. The two states are ordered first by when their
			// polls arrived, because a replica may notice a broken connection long after the agent has
			// begun to poll another replica. Stored times that are in the future came from a wrong clock,
			// and are overwritten.
			at, polledAt := db.Micros(n.At), microsOrZero(n.PolledAt)
			superseded := prev.polledAt > polledAt || prev.polledAt == polledAt && prev.at > at
			if superseded && max(prev.at, prev.polledAt) <= db.Micros(clock.Horizon(now, 0)) {
				continue
			}
			if api.IsOtherBoot(prev.bootID, n.Poll.BootID) {
				restart := audit.Restart{FirstPoll: db.FromMicros(prev.restartedAt), LastPoll: db.FromMicros(prev.polledAt), BootID: n.Poll.BootID}
				restarts = append(restarts, nodeRestart{n.NodeID, restart})
			}
			var brokenAt int64
			if n.Broken {
				brokenAt = at
			}
			var load []byte
			if n.Load != nil {
				load, _ = json.Marshal(n.Load) // cannot fail, because the value was decoded from JSON
			}
			rows = append(rows, n.NodeID, at,
				n.Poll.CurrentGeneration, n.Poll.Version, n.Poll.Capability, n.Poll.BootID, n.Poll.Image,
				polledAt, brokenAt, microsOrZero(n.ProbedAt),
				string(load), int64(n.ClockSkew/time.Second),
				n.Shared.Zone, n.Shared.Peers, n.Shared.Error, s.Self.ReplicaID)
		}
		if err := s.auditUnrequestedReboots(t, restarts); err != nil {
			return err
		}
		_, err := t.ExecBatch(putLinksQuery, linkColumns, rows)
		return err
	})
	if err == nil {
		s.renewals.remove(renewals)
	}
	return err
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
		if _, err := r.Get(getLoadQuery, []any{nodeID}, &text); err != nil {
			return err
		}
		if text == "" {
			return nil
		}
		return json.Unmarshal([]byte(text), &load)
	})
	return load, err
}

// NodeLoads returns the stored load summaries by node ID.
func (s *Service) NodeLoads(ctx context.Context) (map[string]*api.Load, error) {
	return db.Load(ctx, s.Read, "reading the nodes' load", func(r *db.ReadTx) (map[string]*api.Load, error) {
		loads := map[string]*api.Load{}
		return loads, r.Each(allLoadsQuery, nil, func(scan db.Scan) error {
			var id string
			load := new(api.Load)
			err := scan(&id, db.JSON(load))
			loads[id] = load
			return err
		})
	})
}

// recordCertificate audits the issuance of a node certificate. caVersion is the version of the CA that
// signed the certificate, or 0 if the node has not confirmed that it trusts that CA.
func (s *Service) recordCertificate(
	ctx context.Context, now time.Time, by api.Caller, nodeID string, cert *x509.Certificate, caVersion int64,
) error {
	keyHash := sha256.Sum256(cert.RawSubjectPublicKeyInfo)
	return s.Write(ctx, "recording a certificate", now, by, func(t *store.Tx) error {
		if _, err := t.Exec(setNodeAuthorityQuery, nodeID, caVersion); err != nil {
			return err
		}
		_, err := t.Audit("sign_certificate", store.NodeSubject(nodeID), db.Detail{
			"serial":            cert.SerialNumber.Text(16),
			"public_key_sha256": hex.EncodeToString(keyHash[:]),
			"not_after":         cert.NotAfter,
			"api_key":           by.KeyID,
		})
		return err
	})
}

// linkBatchSize is the number of nodes whose connection state SaveLinks stores in one transaction.
const linkBatchSize = 500

// SaveLinks saves which nodes are connected and emits events for those that
// disconnected or returned.
func (s *Service) SaveLinks(ctx context.Context) error {
	now := s.Now()
	seen := s.Presence.UnsavedNodes(now)
	for len(seen) > 0 {
		n := min(len(seen), linkBatchSize)
		if err := s.WriteLinks(ctx, now, seen[:n]); err != nil {
			return err
		}
		s.Presence.MarkSaved(now, seen[:n])
		seen = seen[n:]
	}
	return s.emitOutages(ctx, now)
}

// An AgentVersion counts the nodes that last reported one version of the agent.
type AgentVersion struct {
	Version           string
	Capability, Nodes int
}

// CountAgentVersions returns the agent versions of the nodes that have not been removed.
func (s *Service) CountAgentVersions(ctx context.Context) ([]AgentVersion, error) {
	return db.QueryRows[AgentVersion](ctx, s.DB, "counting agent versions", agentVersionsQuery)
}
