package recovery

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
)

// A repeater takes away access again after the change that first took it away was lost, because the
// database was restored to an earlier state. It never grants access, so if the change also issued a
// replacement, such as a new key, the replacement stays lost. It returns the zero outcome if the change
// revoked nothing.
type repeater func(c lostChange) (outcome, error)

// repeaters has an entry for every action that package audit declares to take access away.
var repeaters = map[string]repeater{
	"revoke_key": revokeKey, "rotate_key": revokeKey, "logout": endSession,
	"change_operator": restrictOperator, "remove_operator": restrictOperator,
	"change_password": restrictOperator, "reset_password": restrictOperator, store.ActionLabel: distrustLabels,

	"disable": disableMachine, "delete": disableMachine, "factory_reset": disableMachine, "expunge": disableMachine,
	"decommission_node": disableMachine, "supersede": supersedeMachine, "take_over": disableMachine, "redeem": disableMachine,
	"rekeyed": disableMachine, "readmit": disableMachine, "cancel_setup": disableMachine, "setup_failed": disableMachine,
	"void": disableMachine, "expire": disableMachine, "expire_key": disableMachine,

	"revoke_token": withdrawn, "close_window": withdrawn, actionEnter: withdrawn,

	"set_policy": restrictBootPolicy, "set_root_password": clearRootPassword, "clear_root_password": clearRootPassword,
	registration.ActionSetBooterNetworks: removeBooterNetworks,
	store.ActionRevokeAccounts:           revokeAccounts,
	store.ActionRemoveBMC:                removeBMC, power.ActionSetOwnership: markShared,
	selfhost.ActionDenyReplica: denyMasterKey, selfhost.ActionMasterKeyExposed: denyMasterKey,
	store.ActionSecretExposed: exposeSecret,
	"revoke_grant":            revokeGrant, "set_provider_roles": removeProviderRoles,
	"remove": removeWebhook, "retire_ca": retireCA,

	// These actions replaced a key or a value. The database has lost the new one, so an admin must
	// replace the old one again.
	secrets.ActionSetSecret: replaceSecret,
	"rotate_master_key":     manualRepeater("the old master key is in use; run muster admin master-key rotate"),
	"adopt_master_key":      manualRepeater("the old master key is in use; run muster admin master-key rotate"),
	"revoke_member":         manualRepeater("members report it when they connect; check muster disk encryption status, and repeat the expunge"),

	// This action gave a node an account at a provider. The record of the account is restored, because
	// muster could never revoke an account that it does not know of.
	"grant": restoreGrant,

	registration.ActionAddBooter: adviseJoiningAgain,
}

func adviseJoiningAgain(lostChange) (outcome, error) {
	return outcome{note: "its keys are lost, so the booter must join again; after you resume, run muster init on its server, " +
		"with --join and a token from muster boot booter token unless musterd runs there"}, nil
}

// actionRevokeAgain is the audit action for a repeated revocation. Its entry contains the original action,
// so that the revocation can be repeated once more if the database is restored a second time.
const actionRevokeAgain = "revoke_again"

// CanRepeat reports whether recovery knows what to do about a lost audit entry with this action.
func CanRepeat(action string) bool { return repeaters[action] != nil || action == actionRevokeAgain }

// A lostChange is the audit entry of a change that a restored database lacks, together with the
// transaction in which the change's revocation is repeated.
type lostChange struct {
	*store.Tx
	entry      api.AuditEntry
	kind, name string // the entry's subject is "KIND/NAME"
}

// detailOf decodes the detail of a lost change. Fields that it lacks stay zero.
func detailOf[T any](c lostChange) (d T) {
	_ = json.Unmarshal(c.entry.Detail, &d) // the control plane wrote the detail, so it is valid JSON
	return d
}

// An outcome says whether a revocation that the database had lost is in effect again, with a note for
// the admin.
type outcome struct {
	state api.RevocationState
	note  string
}

// nothingToRevoke is the outcome if the restored database does not give the revoked access in the first place.
var nothingToRevoke = outcome{api.RevocationRepeated, "the database does not give that access"}

// repeated returns the outcome of a revocation that is in effect again. changed says whether the database
// had to be changed for that, and note describes the change.
func repeated(changed bool, note string) outcome {
	if !changed {
		return nothingToRevoke
	}
	return outcome{api.RevocationRepeated, note}
}

func notRepeated(format string, args ...any) outcome {
	return outcome{api.RevocationNotRepeated, fmt.Sprintf(format, args...)}
}

// manualRepeater returns a repeater that changes nothing, and tells the admin what to do.
func manualRepeater(note string) repeater {
	return func(lostChange) (outcome, error) { return notRepeated("%s", note), nil }
}

// repeat takes away again whatever access the lost change e took away.
func (s *Service) repeat(t *store.Tx, e api.AuditEntry) (api.LostChange, error) {
	c := lostChange{Tx: t, entry: e}
	c.kind, c.name, _ = strings.Cut(e.Subject, "/")
	if e.Action == actionRevokeAgain {
		// The entry is itself a repetition from an earlier recovery. Repeat the original that it contains.
		d := detailOf[struct {
			Action string          `json:"lost_action"`
			Detail json.RawMessage `json:"lost_detail"`
		}](c)
		c.entry.Action, c.entry.Detail = d.Action, d.Detail
	}
	var o outcome
	var err error
	if repeat := repeaters[c.entry.Action]; repeat != nil {
		o, err = repeat(c)
	} else if audit.EffectOf(c.entry.Action) != audit.KeepsAccess {
		o = notRepeated("this version of musterd does not know the action; check whether it took access away")
	}
	if refusal := new(api.Problem); errors.As(err, &refusal) {
		// One refused revocation must not keep musterd from starting, so leave it to the admin.
		o, err = notRepeated("%v", refusal), nil
	}
	if err != nil {
		return api.LostChange{}, err
	}
	if o.state != "" && c.entry.Action != actionEnter {
		_, err = t.Audit(actionRevokeAgain, e.Subject, db.Detail{"lost_action": c.entry.Action, "lost_detail": c.entry.Detail, "outcome": o.state})
	}
	return api.LostChange{AuditEntry: e, Revocation: o.state, Note: o.note}, err
}
