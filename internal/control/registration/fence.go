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
func checkOldMachineStopped(t *store.Tx, old *store.Machine, e store.EnrollmentToken) error {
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
	return api.Problemf(api.CodeConflict, "cannot take over node %s: %s must not run twice and may still be running on machine %s; drain the node, or switch that machine off and use a token from muster token issue --as %s --confirm-off",
		old.Node.Title(), name, old.UUID, old.Node.ID)
}

// confirmsOff reports whether the audit log has an operator's assertion, made when issuing
// the token, that its node's machine is off.
func confirmsOff(t *store.Tx, e store.EnrollmentToken) (bool, error) {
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
