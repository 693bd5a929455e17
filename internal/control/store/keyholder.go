package store

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// A key holder is a node that has the master key or may fetch it, because it runs a musterd replica.
// Only package selfhost allows a node to fetch the key. The node loses that permission whenever it
// leaves the fleet.

// SelectKeyHolders begins a query for QueryKeyHolders. The query must continue with the node's name as
// the last column, and select from key_holders h.
const SelectKeyHolders = `
SELECT h.node_id, h.state, h.changed_at, h.changed_by, h.replica_id, h.login, h.exposed_key <> '' AND EXISTS (
 SELECT 1 FROM master_key k WHERE k.id = 1 AND h.exposed_key IN (k.fingerprint, k.previous_fingerprint)), `

var (
	allKeyHoldersQuery  = db.Define("key-holders/list", SelectKeyHolders+NodeNameOf("h.node_id")+` FROM key_holders h ORDER BY h.node_id`)
	exposeKeyQuery      = db.Define("key-holders/expose", `UPDATE key_holders SET exposed_key = $2 WHERE node_id = $1 AND state = 'released'`)
	dropKeyHoldersQuery = db.Define("key-holders/drop", `DELETE FROM key_holders WHERE node_id > '' AND state = 'released' AND exposed_key <> $1`)
)

// A KeyHolder is a row of the table key_holders.
type KeyHolder struct {
	api.KeyHolder
	ReplicaID string
}

// Holds reports whether the node is still trusted with the master key.
func (h *KeyHolder) Holds() bool {
	return h.State != api.HolderRevoking && h.State != api.HolderReleased
}

// FindKeyHolders returns all key holders, sorted by node ID.
func FindKeyHolders(from db.Querier) ([]KeyHolder, error) {
	return QueryKeyHolders(from, allKeyHoldersQuery)
}

// QueryKeyHolders runs q, which must begin with SelectKeyHolders, and returns the key holders that it finds.
func QueryKeyHolders(from db.Querier, q *db.Query, args ...any) ([]KeyHolder, error) {
	return db.Collect(from, q, args, func(scan db.Scan) (h KeyHolder, err error) {
		err = scan(&h.NodeID, &h.State, &h.ChangedAt, &h.ChangedBy, &h.ReplicaID, &h.Login, &h.Exposed, &h.Node)
		h.Exposed = h.Exposed || h.State == api.HolderRevoking
		return h, err
	})
}

// KeyHolders returns all key holders, sorted by node ID.
func (s *Store) KeyHolders(ctx context.Context) ([]KeyHolder, error) {
	return db.Load(ctx, s.Read, "listing the nodes that have the master key", func(r *db.ReadTx) ([]KeyHolder, error) {
		return FindKeyHolders(r)
	})
}

// SharesLogin reports whether the list has a key holder that is still trusted and that uses the same
// database login as h.
func SharesLogin(all []KeyHolder, h KeyHolder) bool {
	return slices.ContainsFunc(all, func(o KeyHolder) bool { return o.Holds() && o.Login == h.Login })
}
