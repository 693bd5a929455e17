package store

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

var setKeepRecords = define("nodes/keep-records", `UPDATE nodes SET keep_boot_records = $2 WHERE node_id = $1`)

// RemoveNode starts a graceful removal and stores its options in the same transaction,
// because an empty node may be decommissioned by the very next one.
func (s *Store) RemoveNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, r api.RemoveNodeRequest) (n api.Node, err error) {
	err = s.write(ctx, "removing a node", now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if err := t.moveNode(m, lifecycle.GracefulRemove, lifecycle.Facts{}); err != nil {
			return err
		}
		err = t.keepRecords(m, r.KeepBootRecords)
		n = m.node
		return err
	})
	return n, err
}

func (t *tx) keepRecords(m *machine, keep bool) error {
	n := &m.node
	if n.KeepBootRecords == keep {
		return nil
	}
	if n.State == api.NodeDecommissioned {
		p := api.Problemf(api.CodeConflict, "node %s has already been removed; change its boot records directly (muster boot reactivate, muster boot decommission)", n.Title())
		p.State = string(n.State)
		return p
	}
	n.KeepBootRecords = keep
	if err := t.change(setKeepRecords, n.ID, keep); err != nil {
		return err
	}
	_, err := t.record("keep_boot_records", nodeSubject(n.ID), detail{"server_uuid": m.uuid, "keep": keep})
	return err
}
