package nodes

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

var setKeepBootRecordsQuery = db.Define("nodes/keep-records", `UPDATE nodes SET keep_boot_records = $2 WHERE node_id = $1`)

// RemoveNode starts a graceful removal and stores its options in the same transaction,
// because an empty node may be decommissioned by the very next one.
func (s *Service) RemoveNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, r api.RemoveNodeRequest) (n api.Node, err error) {
	err = s.Write(ctx, "removing a node", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if err := t.ApplyNodeEvent(m, lifecycle.GracefulRemove, lifecycle.Facts{}); err != nil {
			return err
		}
		err = setKeepBootRecords(t, m, r.KeepBootRecords)
		n = m.Node
		return err
	})
	return n, err
}

func setKeepBootRecords(t *store.Tx, m *store.Machine, keep bool) error {
	n := &m.Node
	if n.KeepBootRecords == keep {
		return nil
	}
	if n.State == api.NodeDecommissioned {
		p := api.Problemf(api.CodeConflict, "node %s has already been removed; change its boot records directly (muster boot reactivate, muster boot decommission)", n.Title())
		p.State = string(n.State)
		return p
	}
	n.KeepBootRecords = keep
	if err := t.UpdateOne(setKeepBootRecordsQuery, n.ID, keep); err != nil {
		return err
	}
	_, err := t.Audit("keep_boot_records", store.NodeSubject(n.ID), db.Detail{"server_uuid": m.UUID, "keep": keep})
	return err
}

var acknowledgeForeignQuery = db.Define("foreign/acknowledge", `
UPDATE foreign_workloads SET acknowledged_at = $2, acknowledged_by = $3 WHERE server_uuid = $1 AND acknowledged_at IS NULL`)
