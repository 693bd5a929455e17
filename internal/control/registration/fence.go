package registration

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

const actionIssueToken = "issue_token"

// checkOldMachineStopped refuses to let new hardware take over a node if the node has a placement that
// must not run twice, and nothing shows that the node's old machine is off. The old machine would keep
// running its workloads until its agent learns that it was expunged.
func checkOldMachineStopped(t *store.Tx, old *store.Machine, token enrollmentToken) error {
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	if target == nil {
		return nil
	}
	name := blueprint.RunningExclusive(target, old.Node.ID)
	if name == "" {
		return nil
	}
	bmc, err := store.FindBMC(t, old.UUID)
	if err != nil {
		return err
	}
	if bmc.OffSince(token.CreatedAt, t.Now) {
		return nil
	}
	confirmed, err := confirmsOff(t, token)
	if err != nil {
		return err
	}
	if confirmed {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot take over node %s: %s must not run twice and may still be running on machine %s; "+
		"drain the node, or switch that machine off and use a token from muster auth token issue --as %s --confirm-off",
		old.Node.Title(), name, old.UUID, old.Node.ID)
}

// confirmsOff reports whether the operator who issued the token confirmed that the old machine of the
// node to be taken over is off. That confirmation is stored only in the audit entry of the token.
func confirmsOff(t *store.Tx, token enrollmentToken) (bool, error) {
	var text string
	found, err := t.Get(db.LastAuditEntryQuery, []any{TokenSubject(token.ID), actionIssueToken}, new(int64), new(string), &text)
	if err != nil {
		return false, err
	}
	if !found {
		return false, nil
	}
	var d struct {
		ConfirmOff bool `json:"confirm_off"`
	}
	err = json.Unmarshal([]byte(text), &d)
	return d.ConfirmOff, err
}

var (
	attachRevokedKeyQuery = db.Define("revoked-keys/attach", `UPDATE revoked_keys SET node_id = $2 WHERE id = $1`)
	cutOffReplacedQuery   = db.Define("revoked-keys/replaced", `
UPDATE revoked_keys SET expunged = TRUE, node_id = '' WHERE node_id = $1 AND server_uuid <> $2`)
)

// markReplaced records that a revoked key belonged to a node that other hardware has taken over.
func markReplaced(t *store.Tx, keyID, nodeID string) error {
	_, err := t.Exec(attachRevokedKeyQuery, keyID, nodeID)
	return err
}

// cutOffReplaced marks the revoked API keys of the machines that m has replaced as expunged. An agent that
// uses such a key is told so, and stops the node's workloads. Call it only once m uses its own key: m may
// have the old machine's disks, and an agent that started with the old key would stop the workloads on m.
func cutOffReplaced(t *store.Tx, m *store.Machine) error {
	if m.Node.ID == "" {
		return nil
	}
	_, err := t.Exec(cutOffReplacedQuery, m.Node.ID, m.UUID)
	return err
}
