package delivery

import (
	"context"
	"encoding/hex"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// The kinds of node_mirrors are named as the documents. A refresh counts only while nothing else has
// changed the registration, because its effect depends on that.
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
	if err == nil && q.Starting && stored.Digests[api.RefreshDocument] != "" { // so no refresh may follow
		op.RecordHeartbeat(op.Now(), op.by.ServerUUID)
	}
	return stored, err
}
