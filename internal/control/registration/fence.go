package registration

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

const actionIssueToken = "issue_token"

// checkOldMachineStopped refuses a takeover that could run a placement twice. The old
// machine keeps its workloads running until its agent receives a tombstone.
func checkOldMachineStopped(t *store.Tx, old *store.Machine, e enrollmentToken) error {
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil || target == nil {
		return err
	}
	name := blueprint.RunningExclusive(target, old.Node.ID)
	if name == "" {
		return nil
	}
	if b, err := store.FindBMC(t, old.UUID); err != nil || b.OffSince(e.CreatedAt, t.Now) {
		return err
	}
	if confirmed, err := confirmsOff(t, e); err != nil || confirmed {
		return err
	}
	return api.Problemf(api.CodeConflict, "cannot take over node %s: %s must not run twice and may still be running on machine %s; drain the node, or switch that machine off and use a token from muster auth token issue --as %s --confirm-off",
		old.Node.Title(), name, old.UUID, old.Node.ID)
}

// confirmsOff reports whether the audit log has an operator's assertion, made when issuing
// the token, that its node's machine is off.
func confirmsOff(t *store.Tx, e enrollmentToken) (bool, error) {
	var text string
	found, err := t.Get(db.LastAuditEntryQuery, []any{TokenSubject(e.ID), actionIssueToken}, new(int64), new(string), &text)
	if err != nil || !found {
		return false, err
	}
	var d struct {
		ConfirmOff bool `json:"confirm_off"`
	}
	err = json.Unmarshal([]byte(text), &d)
	return d.ConfirmOff, err
}

var (
	attachRevokedKeyQuery = db.Define("revoked-keys/attach", `UPDATE revoked_keys SET node_id = $2 WHERE id = $1`)
	cutOffReplacedQuery   = db.Define("revoked-keys/replaced", `UPDATE revoked_keys SET expunged = TRUE, node_id = '' WHERE node_id = $1 AND server_uuid <> $2`)
)

// markReplaced records that a revoked key belonged to a node that other hardware has taken over.
func markReplaced(t *store.Tx, keyID, nodeID string) error {
	_, err := t.Exec(attachRevokedKeyQuery, keyID, nodeID)
	return err
}

// cutOffReplaced answers the keys of a node's former machines with a tombstone from now on, so
// that their agents stop the node's workloads. The node's new machine must already use its own
// key: it may have the old one's disks, and would otherwise stop its own work.
func cutOffReplaced(t *store.Tx, m *store.Machine) error {
	if m.Node.ID == "" {
		return nil
	}
	_, err := t.Exec(cutOffReplacedQuery, m.Node.ID, m.UUID)
	return err
}
