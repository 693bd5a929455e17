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
	machinesOfNodesQuery = db.DefineLookup("reboots/server-uuids", `SELECT node_id, server_uuid FROM nodes WHERE node_id IN %s`)
	rebootsOfNodesQuery  = db.DefineLookup("reboots/begun", `SELECT node_id, boot_id FROM node_commands WHERE node_id IN %s AND `+begunRebootCondition)
	// The action is written out, so that the partial index audit_unrequested_reboots applies.
	unrequestedRebootsQuery = db.Define("reboots/unrequested", `
SELECT subject, at FROM audit WHERE action = 'unrequested_reboot' AND at > $1 ORDER BY at`)
)

// A nodeRestart is a change of the boot ID of one node.
type nodeRestart struct {
	nodeID string
	audit.Restart
}

// auditUnrequestedReboots audits the restarts that muster has not caused. Call it in the transaction that
// stores the new boot IDs, so that each restart is judged once, whichever replica sees it. After a power
// loss the whole fleet restarts, and no other write can proceed meanwhile, so every query covers all of the nodes.
func (s *Service) auditUnrequestedReboots(t *store.Tx, restarts []nodeRestart) error {
	if len(restarts) == 0 {
		return nil
	}
	recovery, err := history.FindState(t, t.Store.Signer)
	if err != nil {
		return err
	}
	pasts, err := findRebootHistories(t, restarts)
	if err != nil {
		return err
	}
	var rows []any
	for _, r := range restarts {
		if s.Presence.HasOverlapped(r.nodeID, r.BootID) {
			continue // this is a copy of the machine; see recordCopy
		}
		if recovery.Active || recovery.ResumedAt.After(r.LastPoll) {
			continue // the restored database may have lost the request
		}
		past := pasts[r.nodeID]
		if past.explains(r.Restart) || past.countRecent(t.Now) >= maxRebootsPerHour {
			continue
		}
		_, row, err := t.NextAuditEntry(audit.ActionUnrequestedReboot, store.NodeSubject(r.nodeID), db.Detail{"boot_id": r.BootID})
		if err != nil {
			return err
		}
		rows = append(rows, row...)
	}
	return t.WriteAuditRows(rows)
}

// A rebootHistory is what the database knows about the reboots of one node.
type rebootHistory struct {
	begun   []begunReboot
	entries []api.AuditEntry // the latest about the node, and then those about its power, each newest first
}

// explains reports whether muster caused the restart, or may have.
func (h *rebootHistory) explains(restart audit.Restart) bool {
	isComplete := func(r begunReboot) bool { return r.isComplete(restart.BootID) }
	return slices.ContainsFunc(h.begun, isComplete) || restart.IsExplainedBy(h.entries)
}

// countRecent returns the number of unrequested reboots that were recorded in the hour before now.
func (h *rebootHistory) countRecent(now time.Time) (count int) {
	for _, e := range h.entries {
		if e.Action == audit.ActionUnrequestedReboot && now.Sub(e.At) <= time.Hour {
			count++
		}
	}
	return count
}

// findRebootHistories returns the history of each restarted node, by node ID.
func findRebootHistories(t *store.Tx, restarts []nodeRestart) (map[string]*rebootHistory, error) {
	all := map[string]*rebootHistory{}
	var nodeIDs []any
	for _, r := range restarts {
		all[r.nodeID] = new(rebootHistory)
		nodeIDs = append(nodeIDs, r.nodeID)
	}
	if err := t.EachBatch(rebootsOfNodesQuery, nodeIDs, func(scan db.Scan) error {
		var id string
		var reboot begunReboot
		if err := scan(&id, &reboot.BootID); err != nil {
			return err
		}
		all[id].begun = append(all[id].begun, reboot)
		return nil
	}); err != nil {
		return nil, err
	}

	machines := map[string]string{} // server UUIDs by node ID
	var subjects []string
	if err := t.EachBatch(machinesOfNodesQuery, nodeIDs, func(scan db.Scan) error {
		var id, uuid string
		err := scan(&id, &uuid)
		machines[id] = uuid
		subjects = append(subjects, store.NodeSubject(id), store.PowerSubject(uuid))
		return err
	}); err != nil {
		return nil, err
	}
	entries, err := t.FindLatestEntries(subjects)
	if err != nil {
		return nil, err
	}
	for id, uuid := range machines {
		all[id].entries = slices.Concat(entries[store.NodeSubject(id)], entries[store.PowerSubject(uuid)])
	}
	return all, nil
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
