package delivery

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/work"
)

var (
	// OldForcedRebootsQuery selects the nodes for ExpireForcedReboot.
	OldForcedRebootsQuery = db.Define("expiry/forced-reboots", `SELECT node_id FROM node_commands WHERE kind = 'reboot' AND requested_at <= $1`)
	// overdueCommandsQuery leaves out the kind 'patch', which stands for the orders that prepare or verify a
	// turn. They disturb nothing, and their rollout has its own deadline for them.
	overdueCommandsQuery = db.Define("node-commands/overdue", `
SELECT node_id, `+store.CommandColumns+` FROM node_commands
WHERE kind > '' AND kind <> 'patch' AND (requested_at <= $1 AND result = '' OR `+store.IsAbandonedCondition+`)
ORDER BY kind, requested_at`)
)

// hasExpired reports whether a command is too old to be carried out. Only a forced reboot expires,
// because no other command does harm if it is carried out late.
func hasExpired(c api.NodeCommand, now time.Time) bool {
	return c.Kind == api.CommandReboot && clock.Since(c.RequestedAt, now) >= work.ForcedRebootDeadline
}

// ExpireForcedReboot cancels a node's forced reboot, which is one without a drain, if its deadline has passed.
func ExpireForcedReboot(t *store.Tx, nodeID string) (expired bool, err error) {
	c, err := store.FindCommand(t, nodeID, api.CommandReboot)
	if err != nil {
		return false, err
	}
	if c == nil || !hasExpired(*c, t.Now) {
		return false, nil
	}
	n, err := store.FindNodeByID(t, nodeID)
	if err != nil {
		return false, err
	}
	// Attribute the cancellation in the audit log to whoever requested the reboot.
	defer t.ActFor(api.Cause{By: c.RequestedBy, Reason: "the machine did not restart in time"})()
	return true, t.CancelCommand(&n, *c)
}

// OverdueCommands returns the commands that have been pending for at least work.LongWait, by node ID.
// It adds the orders that no rollout reports any longer.
func (s *Service) OverdueCommands(ctx context.Context, now time.Time) (map[string][]api.NodeCommand, error) {
	return db.Load(ctx, s.Read, "finding overdue commands", func(r *db.ReadTx) (map[string][]api.NodeCommand, error) {
		all := map[string][]api.NodeCommand{}
		err := r.Each(overdueCommandsQuery, []any{now.Add(-work.LongWait)}, func(scan db.Scan) error {
			var nodeID string
			c, err := store.ScanCommand(db.WithColumns(scan, &nodeID))
			all[nodeID] = append(all[nodeID], c)
			return err
		})
		return all, err
	})
}
