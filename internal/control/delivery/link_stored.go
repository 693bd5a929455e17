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
	// node's agent has uploaded.
	// The agent's last request to refresh its registration counts as such a document, but only until the
	// registration changes, because repeating the request may then have another effect.
	storedDigestsQuery = db.Define("links/stored", `
SELECT kind, digest FROM node_mirrors WHERE node_id = $1
UNION ALL SELECT 'report', digest FROM node_reports WHERE node_id = $1 AND slot = 'newest'
UNION ALL SELECT 'refresh', y.refresh_digest FROM sysinfos y JOIN registrations r ON r.server_uuid = y.server_uuid
 WHERE y.server_uuid = $2 AND y.refresh_seq = r.seq AND r.refreshed_at IS NOT NULL`)

	// renewablesQuery selects a node's documents of the kinds in renewers.
	renewablesQuery = db.Define("mirrors/renewable", `
SELECT kind, digest, document FROM node_mirrors WHERE node_id = $1 AND kind IN ('health', 'services', 'software')`)
	renewMirrorQuery = db.Define("mirrors/renew", `
UPDATE node_mirrors SET reported_at = $4, digest = $5, document = $6 WHERE node_id = $1 AND kind = $2 AND digest = $3`)
)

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
	stored, err := db.Load(ctx, s.Read, "reading the digests of an agent's documents", func(r *db.ReadTx) (map[api.Document][]byte, error) {
		return db.Map[api.Document, []byte](r, storedDigestsQuery, by.NodeID, by.ServerUUID)
	})
	if err != nil {
		return err
	}
	var missing MissingDocuments
	for _, kind := range slices.Sorted(maps.Keys(p.Skipped.Digests)) {
		if digest := stored[kind]; len(digest) == 0 || hex.EncodeToString(digest) != p.Skipped.Digests[kind] {
			missing = append(missing, kind)
		}
	}
	renewed, err := s.findRenewals(ctx, by.NodeID, missing, p)
	if err != nil {
		return err
	}
	for _, r := range renewed {
		missing = slices.DeleteFunc(missing, func(kind api.Document) bool { return kind == r.kind })
	}
	if len(renewed) > 0 {
		s.renewals.add(by.NodeID, &nodeRenewals{at: s.Now(), documents: renewed})
	}
	// A starting agent does not refresh its registration if the same refresh request is already
	// stored. The refresh would have recorded that the machine was seen, so record that here.
	if p.Skipped.Starting && len(stored[api.RefreshDocument]) > 0 {
		s.RecordHeartbeat(s.Now(), by.ServerUUID)
	}
	if len(missing) > 0 {
		return missing
	}
	return nil
}

// A renewal is a document that says the same as the stored one, and differs only because the agent or its
// machine has restarted. It raises no event, so it is saved together with the node's connection state: in
// the next batch, or with the answer to a probe, which the planner awaits before it relies on the node's
// health to stop anything.
type renewal struct {
	kind     api.Document
	replaces []byte // the digest of the stored document
	content  []byte
}

// renewers has a function for each kind of document that can be renewed. It returns the stored document
// with the values that a restart changes taken from the poll, or nil.
var renewers = map[api.Document]func(stored []byte, p api.LinkPoll) any{
	api.HealthDocument:   renewHealth,
	api.ServicesDocument: renewServices,
	api.SoftwareDocument: renewSoftware,
}

// findRenewals returns the renewals of those stored documents, of the given kinds, that can be renewed.
func (s *Service) findRenewals(ctx context.Context, nodeID string, kinds []api.Document, p api.LinkPoll) ([]renewal, error) {
	if !slices.ContainsFunc(kinds, func(kind api.Document) bool { return renewers[kind] != nil }) {
		return nil, nil
	}
	all, err := db.QueryRows[renewable](ctx, s.DB, "reading an agent's documents", renewablesQuery, nodeID)
	if err != nil {
		return nil, err
	}
	var renewed []renewal
	for _, stored := range all {
		if !slices.Contains(kinds, stored.Kind) {
			continue
		}
		r, err := stored.renew(p)
		if err != nil {
			return nil, err
		}
		if r != nil {
			renewed = append(renewed, *r)
		}
	}
	return renewed, nil
}

// A renewable is a stored document of a kind that can be renewed.
type renewable struct {
	Kind             api.Document
	Digest, Document []byte
}

// renew returns the document's renewal if that has the digest that the poll names, or nil.
func (stored renewable) renew(p api.LinkPoll) (*renewal, error) {
	kind := stored.Kind
	document := renewers[kind](stored.Document, p)
	if document == nil {
		return nil, nil
	}
	content, err := json.Marshal(document)
	if err != nil { // some times, such as one in the zone +24:00, can be decoded but not encoded
		return nil, api.Invalid("skipped", "%v", err)
	}
	if sum := sha256.Sum256(content); hex.EncodeToString(sum[:]) != p.Skipped.Digests[kind] {
		return nil, nil
	}
	return &renewal{kind: kind, replaces: stored.Digest, content: content}, nil
}

// renewHealth changes when, and under which generation of the declaration, the results were reached. The
// generation must be one that the node is known to have been given.
func renewHealth(stored []byte, p api.LinkPoll) any {
	var all []api.PlacementHealth
	if json.Unmarshal(stored, &all) != nil || len(all) != len(p.Skipped.Health) {
		return nil
	}
	for i, h := range p.Skipped.Health {
		if h.Generation < all[i].Generation || h.Generation > p.CurrentGeneration {
			return nil
		}
		all[i].Since, all[i].Generation = h.Since, h.Generation
	}
	return all
}

func renewServices(stored []byte, p api.LinkPoll) any {
	var services api.Services
	if json.Unmarshal(stored, &services) != nil || len(services.Running) != len(p.Skipped.ServicesStartedAt) {
		return nil
	}
	services.BootID = p.BootID
	for i, at := range p.Skipped.ServicesStartedAt {
		services.Running[i].StartedAt = at
	}
	return services
}

func renewSoftware(stored []byte, p api.LinkPoll) any {
	var summary api.SoftwareSummary
	if json.Unmarshal(stored, &summary) != nil {
		return nil
	}
	summary.BootID = p.BootID
	return summary
}

// nodeRenewals holds the renewals of one node's poll.
type nodeRenewals struct {
	at        time.Time
	documents []renewal
}

// pendingRenewals holds the renewals that have not been saved yet.
type pendingRenewals struct {
	mu     sync.Mutex
	byNode map[string]*nodeRenewals
}

func (h *pendingRenewals) add(nodeID string, r *nodeRenewals) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.byNode == nil {
		h.byNode = map[string]*nodeRenewals{}
	}
	// A later poll may name other documents, as when the first scan of the packages has finished.
	if earlier := h.byNode[nodeID]; earlier != nil {
		for _, old := range earlier.documents {
			if !slices.ContainsFunc(r.documents, func(d renewal) bool { return d.kind == old.kind }) {
				r.documents = append(r.documents, old)
			}
		}
	}
	h.byNode[nodeID] = r
}

// of returns the renewals of the given nodes, by node ID.
func (h *pendingRenewals) of(nodes []presence.NodeSeen) map[string]*nodeRenewals {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := map[string]*nodeRenewals{}
	for _, n := range nodes {
		if r := h.byNode[n.NodeID]; r != nil {
			found[n.NodeID] = r
		}
	}
	return found
}

// remove forgets the saved renewals, but not those that have replaced them meanwhile.
func (h *pendingRenewals) remove(saved map[string]*nodeRenewals) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for nodeID, r := range saved {
		if h.byNode[nodeID] == r {
			delete(h.byNode, nodeID)
		}
	}
}

// saveRenewals stores each renewal, unless the node has uploaded another such document since.
func saveRenewals(t *store.Tx, byNode map[string]*nodeRenewals) error {
	for _, nodeID := range slices.Sorted(maps.Keys(byNode)) {
		node := byNode[nodeID]
		for _, r := range node.documents {
			sum := sha256.Sum256(r.content)
			_, err := t.Exec(renewMirrorQuery, nodeID, string(r.kind), r.replaces, db.Micros(node.at), sum[:], string(r.content))
			if err != nil {
				return err
			}
			if r.kind != api.HealthDocument {
				t.LastSeenOnly = false // the planner may be waiting for a report from the new boot
			}
		}
	}
	return nil
}
