package delivery

import (
	"context"
	"encoding/hex"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// storedDigestsQuery selects the name (an api.Document) and the digest of each document that a
// node's agent has uploaded. The agent does not send a document again if its digest is listed.
// The agent's last request to refresh its registration counts as such a document, but only until the
// registration changes, because repeating the request may then have another effect.
var storedDigestsQuery = db.Define("links/stored", `
SELECT kind, digest FROM node_mirrors WHERE node_id = $1
UNION ALL SELECT 'report', digest FROM node_reports WHERE node_id = $1 AND slot = 'newest'
UNION ALL SELECT 'refresh', y.refresh_digest FROM sysinfos y JOIN registrations r ON r.server_uuid = y.server_uuid
 WHERE y.server_uuid = $2 AND y.refresh_seq = r.seq AND r.refreshed_at IS NOT NULL`)

// LinkStored returns the digests of the documents that the database has for the caller's node.
func (op Operations) LinkStored(ctx context.Context, q api.StoredQuery) (stored api.StoredDocuments, err error) {
	err = op.Read(ctx, "reading the digests of an agent's documents", func(r *db.ReadTx) error {
		stored.Digests = map[api.Document]string{}
		return r.Each(storedDigestsQuery, []any{op.by.NodeID, op.by.ServerUUID}, func(scan db.Scan) error {
			var kind string
			var digest []byte
			err := scan(&kind, &digest)
			stored.Digests[api.Document(kind)] = hex.EncodeToString(digest)
			return err
		})
	})
	if err != nil {
		return stored, err
	}
	// A starting agent does not refresh its registration if the same refresh request is already
	// stored. The refresh would have recorded that the machine was seen, so record that here.
	if q.Starting && stored.Digests[api.RefreshDocument] != "" {
		op.RecordHeartbeat(op.Now(), op.by.ServerUUID)
	}
	return stored, nil
}
