package delivery

import (
	"context"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/history"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/status"
)

// maxRebootsPerHour limits the unrequested reboots that are recorded for one node. The audit log is
// permanent, and a compromised node can invent a boot ID for every poll.
const maxRebootsPerHour = 10

var (
	machineOfNodeQuery = db.Define("reboots/machine", `SELECT server_uuid FROM nodes WHERE node_id = $1`)
	// The action is written out, so that the partial index audit_unrequested_reboots applies.
	unrequestedRebootsQuery = db.Define("reboots/unrequested", `
SELECT subject, at FROM audit WHERE action = 'unrequested_reboot' AND at > $1 ORDER BY at`)
)

// auditUnrequestedReboot audits a node's restart, unless muster caused it. Call it in the transaction that
// stores the new boot ID, so that each restart is judged once, whichever replica sees it.
func (s *Service) auditUnrequestedReboot(t *store.Tx, nodeID string, restart audit.Restart) error {
	if s.Presence.HasOverlapped(nodeID, restart.BootID) {
		return nil // this is a copy of the machine; see recordCopy
	}
	recovery, err := history.FindState(t, t.Store.Signer)
	if err != nil {
		return err
	}
	if recovery.Active || recovery.ResumedAt.After(restart.LastPoll) {
		return nil // the restored database may have lost the request
	}
	begun, err := findReboots(t, nodeID)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(begun, func(r begunReboot) bool { return r.isComplete(restart.BootID) }) {
		return nil
	}

	var uuid string
	if _, err := t.Get(machineOfNodeQuery, []any{nodeID}, &uuid); err != nil {
		return err
	}
	entries, err := db.FindLatestEntries(t, store.NodeSubject(nodeID), store.PowerSubject(uuid))
	if err != nil {
		return err
	}
	if restart.IsExplainedBy(entries) {
		return nil
	}
	recent := slices.DeleteFunc(entries, func(e api.AuditEntry) bool {
		return e.Action != audit.ActionUnrequestedReboot || t.Now.Sub(e.At) > time.Hour
	})
	if len(recent) >= maxRebootsPerHour {
		return nil
	}
	_, err = t.Audit(audit.ActionUnrequestedReboot, store.NodeSubject(nodeID), db.Detail{"boot_id": restart.BootID})
	return err
}

// UnrequestedReboots returns when nodes came back from the unrequested reboots of the last
// status.RebootNotice, oldest first, by node ID.
func (s *Service) UnrequestedReboots(ctx context.Context, now time.Time) (map[string][]time.Time, error) {
	return db.Load(ctx, s.Read, "reading unrequested reboots", func(r *db.ReadTx) (map[string][]time.Time, error) {
		all := map[string][]time.Time{}
		return all, r.Each(unrequestedRebootsQuery, []any{now.Add(-status.RebootNotice)}, func(scan db.Scan) error {
			var subject string
			var at time.Time
			err := scan(&subject, &at)
			id := strings.TrimPrefix(subject, store.NodeSubject(""))
			all[id] = append(all[id], at)
			return err
		})
	})
}
