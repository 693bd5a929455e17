package delivery

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/store"
)

var (
	// storedDigestsQuery selects the name (an api.Document) and the digest of each document that a
	// node's agent has uploaded, and the content of its health report.
	// The agent's last request to refresh its registration counts as such a document, but only until the
	// registration changes, because repeating the request may then have another effect.
	storedDigestsQuery = db.Define("links/stored", `
SELECT kind, digest, CASE WHEN kind = 'health' THEN document ELSE '' END FROM node_mirrors WHERE node_id = $1
UNION ALL SELECT 'report', digest, '' FROM node_reports WHERE node_id = $1 AND slot = 'newest'
UNION ALL SELECT 'refresh', y.refresh_digest, '' FROM sysinfos y JOIN registrations r ON r.server_uuid = y.server_uuid
 WHERE y.server_uuid = $2 AND y.refresh_seq = r.seq AND r.refreshed_at IS NOT NULL`)

	renewHealthQuery = db.Define("mirrors/renew-health", `
UPDATE node_mirrors SET reported_at = $3, digest = $4, document = $5 WHERE node_id = $1 AND kind = 'health' AND digest = $2`)
)

// A storedDocument is a row of storedDigestsQuery.
type storedDocument struct {
	digest  []byte
	content string
}

// MissingDocuments is the error of a poll whose agent has skipped documents that the database lacks.
type MissingDocuments []api.Document

func (m MissingDocuments) Error() string {
	return fmt.Sprintf("the agent must upload %q before it polls", []api.Document(m))
}

// checkSkipped returns MissingDocuments unless the database has all documents that a polling agent has
// skipped. The generation in p must have been checked.
func (s *Service) checkSkipped(ctx context.Context, by api.Caller, p api.LinkPoll) error {
	if p.Skipped == nil {
		return nil
	}
	stored := map[api.Document]storedDocument{}
	err := s.Read(ctx, "reading the digests of an agent's documents", func(r *db.ReadTx) error {
		return r.Each(storedDigestsQuery, []any{by.NodeID, by.ServerUUID}, func(scan db.Scan) error {
			var kind string
			var d storedDocument
			err := scan(&kind, &d.digest, &d.content)
			stored[api.Document(kind)] = d
			return err
		})
	})
	if err != nil {
		return err
	}
	var missing MissingDocuments
	for _, kind := range slices.Sorted(maps.Keys(p.Skipped.Digests)) {
		d, found := stored[kind]
		switch {
		case found && hex.EncodeToString(d.digest) == p.Skipped.Digests[kind]:
		case kind == api.HealthDocument && isRenewal(d.content, p.Skipped.Health, p.CurrentGeneration):
			s.renewals.add(by.NodeID, &healthRenewal{s.Now(), d.digest, p.Skipped.Health})
		default:
			missing = append(missing, kind)
		}
	}
	// A starting agent does not refresh its registration if the same refresh request is already
	// stored. The refresh would have recorded that the machine was seen, so record that here.
	if p.Skipped.Starting && len(stored[api.RefreshDocument].digest) > 0 {
		s.RecordHeartbeat(s.Now(), by.ServerUUID)
	}
	if len(missing) > 0 {
		return missing
	}
	return nil
}

// isRenewal reports whether current has the same results as the stored health report, as reached anew by an
// agent that has just started. Such results differ only in when, and under which generation of the
// declaration, they were reached. issued is a generation that the node is known to have been given.
func isRenewal(stored string, current []api.PlacementHealth, issued int64) bool {
	var earlier []api.PlacementHealth
	if json.Unmarshal([]byte(stored), &earlier) != nil || len(earlier) != len(current) {
		return false
	}
	for i, h := range current {
		if h.Generation < earlier[i].Generation || h.Generation > issued {
			return false
		}
		earlier[i].Since, earlier[i].Generation = h.Since, h.Generation
	}
	_, want := api.DocumentDigest(earlier)
	_, got := api.DocumentDigest(current)
	return len(current) > 0 && got == want
}

// A healthRenewal is a health report for which isRenewal holds. It raises no event, so it is saved together
// with the node's connection state: in the next batch, or with the answer to a probe, which the planner
// awaits before it relies on the node's health to stop anything.
type healthRenewal struct {
	at       time.Time
	replaces []byte // the digest of the stored report
	health   []api.PlacementHealth
}

// healthRenewals holds the renewals that have not been saved yet.
type healthRenewals struct {
	mu     sync.Mutex
	byNode map[string]*healthRenewal
}

func (h *healthRenewals) add(nodeID string, r *healthRenewal) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.byNode == nil {
		h.byNode = map[string]*healthRenewal{}
	}
	h.byNode[nodeID] = r
}

// of returns the renewals of the given nodes, by node ID.
func (h *healthRenewals) of(nodes []presence.NodeSeen) map[string]*healthRenewal {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := map[string]*healthRenewal{}
	for _, n := range nodes {
		if r := h.byNode[n.NodeID]; r != nil {
			found[n.NodeID] = r
		}
	}
	return found
}

// remove forgets the saved renewals, but not those that have replaced them meanwhile.
func (h *healthRenewals) remove(saved map[string]*healthRenewal) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for nodeID, r := range saved {
		if h.byNode[nodeID] == r {
			delete(h.byNode, nodeID)
		}
	}
}

// saveRenewals stores each renewal, unless the node has uploaded another health report since.
func saveRenewals(t *store.Tx, renewals map[string]*healthRenewal) error {
	for _, nodeID := range slices.Sorted(maps.Keys(renewals)) {
		r := renewals[nodeID]
		document, _ := json.Marshal(r.health) // cannot fail, because the value was decoded from JSON
		sum := sha256.Sum256(document)
		if _, err := t.Exec(renewHealthQuery, nodeID, r.replaces, db.Micros(r.at), sum[:], string(document)); err != nil {
			return err
		}
	}
	return nil
}
