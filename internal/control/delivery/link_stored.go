package delivery

import (
	"context"
	"encoding/hex"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// storedDigestsQuery selects each stored document's api.Document name and its digest. The digest of the last
// refresh request is left out once the registration has changed, because the same request may then have
// another effect.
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
	// A starting agent skips its refresh request if that is stored, so record here that the machine was seen.
	if q.Starting && stored.Digests[api.RefreshDocument] != "" {
		op.RecordHeartbeat(op.Now(), op.by.ServerUUID)
	}
	return stored, nil
}
