package recovery

import (
	"cmp"
	"encoding/json"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

var (
	revokeUnusedTokensQuery = db.Define("recovery/revoke-tokens", `
UPDATE enrollment_tokens SET revoked_at = $1, revoked_by = $2 WHERE used_at IS NULL AND revoked_at IS NULL AND expires_at > $1`)
	closeWindowsQuery    = db.Define("recovery/close-windows", `UPDATE windows SET closes_at = $1 WHERE ended = '' AND closes_at > $1`)
	unstartedSetupsQuery = db.Define("recovery/unstarted-setups", `SELECT server_uuid FROM registrations WHERE state = 'setting_up' AND bundle <> 'taken' ORDER BY server_uuid`)

	dropKeyQuery        = db.Define("recovery/drop-key", `DELETE FROM api_keys WHERE id = $1 AND server_uuid = ''`)
	machineOfKeyQuery   = db.Define("recovery/machine-of-key", `SELECT server_uuid FROM api_keys WHERE id = $1 AND server_uuid <> ''`)
	dropSessionQuery    = db.Define("recovery/drop-session", `DELETE FROM tokens WHERE id = $1`)
	dropSessionsQuery   = db.Define("recovery/drop-sessions", `DELETE FROM tokens WHERE operator = $1`)
	lockOperatorQuery   = db.Define("recovery/lock-operator", `UPDATE operators SET password_hash = '!' WHERE name = $1 AND issuer = ''`)
	demoteOperatorQuery = db.Define("recovery/demote-operator", `UPDATE operators SET role = 'viewer' WHERE name = $1 AND role <> 'viewer'`)
)

// withdrawSingleUse withdraws the permissions that work once, because the database no longer
// knows whether they were used: enrollment tokens and windows, power actions, and approvals
// to wipe disks.
func withdrawSingleUse(t *store.Tx) error {
	if _, err := t.Exec(revokeUnusedTokensQuery, db.Micros(t.Now), t.Caller.String()); err != nil {
		return err
	}
	if _, err := t.Exec(closeWindowsQuery, db.Micros(t.Now)); err != nil {
		return err
	}
	if err := t.WithdrawErasures("the database went back in time, and may have lost what became of this erasure"); err != nil {
		return err
	}
	if err := withdrawPower(t); err != nil {
		return err
	}
	var machines []string
	if err := t.Each(unstartedSetupsQuery, nil, func(scan func(...any) error) error {
		machines = append(machines, "")
		return scan(&machines[len(machines)-1])
	}); err != nil {
		return err
	}
	for _, uuid := range machines {
		if err := transition(t, uuid, lifecycle.CancelSetup, "the setup was canceled because the database went back in time"); err != nil {
			return err
		}
	}
	return nil
}

func transition(t *store.Tx, uuid string, e api.Event, reason string) error {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return err
	}
	return t.EndWithReason(m, e, lifecycle.Facts{}, reason)
}

// repeatRevocation invalidates the credentials that the lost change e had invalidated. It
// grants nothing, so a replacement that e issued stays unknown.
func repeatRevocation(t *store.Tx, e api.AuditEntry) (err error) {
	var d struct {
		LostAction string        `json:"lost_action"`
		RevokedKey string        `json:"revoked_key"`
		Token      string        `json:"token"`
		Password   bool          `json:"password"`
		To         string        `json:"to"`
		Ownership  api.Ownership `json:"ownership"`
	}
	_ = json.Unmarshal(e.Detail, &d) // other actions use these names with other types
	kind, name, _ := strings.Cut(e.Subject, "/")
	exec := func(q *db.Query, arg string) (n int64) {
		if err == nil {
			n, err = t.Exec(q, arg)
		}
		return n
	}
	var changed int64
	action := cmp.Or(d.LostAction, e.Action) // a repeated revocation can be lost too
	switch action {
	case "revoke_key", "rotate_key":
		changed = exec(dropKeyQuery, name)
	case store.ActionRemoveBMC:
		return replayBMCRemoval(t, name)
	case store.ActionSetOwnership:
		if d.Ownership == api.SharedMachine {
			return replayMarkShared(t, name)
		}
	case "grant":
		return restoreLostGrant(t, e, name)
	case "revoke_grant":
		return repeatGrantRevocation(t, e, name)
	case "logout":
		changed = exec(dropSessionQuery, d.Token)
	case "remove_operator", "reset_password", "change_password", "change_operator":
		if d.To == string(api.Viewer) {
			changed = exec(demoteOperatorQuery, name)
		}
		if action != "change_operator" || d.Password {
			changed += exec(lockOperatorQuery, name) + exec(dropSessionsQuery, name)
		}
	default:
		if d.RevokedKey != "" {
			return disableMachine(t, d.RevokedKey)
		}
	}
	if err != nil || changed == 0 {
		return err
	}
	detail := db.Detail{"lost_action": action, "token": d.Token, "password": d.Password, "to": d.To}
	if kind == "key" {
		_, err = t.Audit("revoke_again", "key/"+name, detail)
	} else {
		_, err = t.Audit("revoke_again", "operator/"+name, detail)
	}
	return err
}

// disableMachine disables the machine that has an agent key. A lost expunge is not repeated,
// because that cannot be undone.
func disableMachine(t *store.Tx, keyID string) error {
	var uuid string
	if found, err := t.Get(machineOfKeyQuery, []any{keyID}, &uuid); err != nil || !found {
		return err
	}
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return err
	}
	e := lifecycle.Disable
	if m.StoredState == api.SettingUp {
		e = lifecycle.CancelSetup
	}
	return t.EndWithReason(m, e, lifecycle.Facts{}, "its key was revoked by a change that the database lost")
}
