package delivery

import (
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
)

// Audit actions for a node's pool.
const (
	actionPoolDegraded  = "pool_degraded"
	actionPoolRecovered = "pool_recovered"
)

var setPoolDegradedQuery = db.Define("nodes/pool-degraded", `UPDATE nodes SET pool_degraded = $2 WHERE node_id = $1 AND pool_degraded <> $2`)

// emitPoolEvent emits an event if a node's pool has become degraded or has recovered. A pool
// that the agent cannot inspect, or that is still copying data, has not recovered.
func emitPoolEvent(t *store.Tx, nodeID string, p *inventory.Pool) error {
	if p == nil || !p.Degraded() && p.Busy != "" {
		return nil
	}
	changed, err := t.Exec(setPoolDegradedQuery, nodeID, p.Degraded())
	if err != nil {
		return err
	}
	if changed == 0 {
		return nil
	}
	if !p.Degraded() {
		return t.AuditNotice(actionPoolRecovered, store.NodeSubject(nodeID), db.Detail{})
	}
	disks, err := store.FindNodeDisks(t, nodeID)
	if err != nil {
		return err
	}
	detail := db.Detail{"reason": truncateName(p.Health())}
	for _, d := range disks {
		if d.Member && (p.Lacks(d) || p.ErrorsOn(d.Disk).Any()) {
			detail["serial"] = d.Disk.Serial
			detail["command"] = "muster " + explain.ReplacementCommand(d, explain.NewDisk)
		}
	}
	return t.AuditNotice(actionPoolDegraded, store.NodeSubject(nodeID), detail)
}
