package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	openFenceQuery         = db.Define("fences/open", `UPDATE nodes SET fence = 'pending', fence_since = $2 WHERE node_id = $1`)
	detachRevokedKeysQuery = db.Define("revoked-keys/detach", `UPDATE revoked_keys SET node_id = '' WHERE server_uuid = $1`)
)

// openFence starts the wait for evidence that a node has stopped.
func (t *Tx) openFence(n *api.Node) error {
	n.Fence = &api.Fence{Evidence: api.FencePending, Since: t.Now}
	return t.UpdateOne(openFenceQuery, n.ID, db.Micros(t.Now))
}

// recordRevokedKey records a machine's agent key. Its earlier keys may have been revoked
// because they leaked, so they can no longer confirm that a node has stopped.
func (t *Tx) recordRevokedKey(m *Machine) error {
	if _, err := t.Exec(detachRevokedKeysQuery, m.UUID); err != nil {
		return err
	}
	_, err := t.Exec(recordRevokedKeyQuery, m.UUID, db.Micros(t.Now), m.Node.ID)
	return err
}
