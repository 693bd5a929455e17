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

// A repeater takes away the access that a lost change took away. It grants nothing, so a
// replacement that the change issued stays unknown. The zero outcome says that this change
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

	// The database has lost the new key or value of these, so only an admin can replace the old one.
	secrets.ActionSetSecret: replaceSecret,
	"rotate_master_key":     byHand("the old master key is in use; run muster admin master-key rotate"),
	"adopt_master_key":      byHand("the old master key is in use; run muster admin master-key rotate"),
	"revoke_member":         byHand("members report it when they connect; check muster disk encryption status, and repeat the expunge"),

	"grant": restoreGrant, // gives access, which could otherwise never be revoked

	registration.ActionAddBooter: adviseJoiningAgain,
}

func adviseJoiningAgain(lostChange) (outcome, error) {
	return outcome{note: "its keys are lost, so the booter must join again; after you resume, run muster init on its server, " +
		"with --join and a token from muster boot booter token unless musterd runs there"}, nil
}

// actionRevokeAgain records a lost revocation in the new history, from which it can be lost again.
const actionRevokeAgain = "revoke_again"

// CanRepeat reports whether the loss of an action's revocation is handled.
func CanRepeat(action string) bool { return repeaters[action] != nil || action == actionRevokeAgain }

// A lostChange is an audit entry that is being repeated in a transaction.
type lostChange struct {
	*store.Tx
	entry      api.AuditEntry
	kind, name string // of the subject
}

// detailOf decodes the detail of a lost change. Fields that it lacks stay zero.
func detailOf[T any](c lostChange) (d T) {
	_ = json.Unmarshal(c.entry.Detail, &d) // the control plane encoded it
	return d
}

// An outcome is what became of a lost revocation.
type outcome struct {
	state api.RevocationState
	note  string
}

// repeated returns the outcome of a revocation that holds again. note describes the change, if one was needed.
func repeated(changed bool, note string) outcome {
	if !changed {
		note = "the database does not give that access"
	}
	return outcome{api.RevocationRepeated, note}
}

func notRepeated(format string, args ...any) outcome {
	return outcome{api.RevocationNotRepeated, fmt.Sprintf(format, args...)}
}

func byHand(note string) repeater {
	return func(lostChange) (outcome, error) { return notRepeated("%s", note), nil }
}

// repeat takes away again whatever access the lost change e took away.
func (s *Service) repeat(t *store.Tx, e api.AuditEntry) (api.LostChange, error) {
	c := lostChange{Tx: t, entry: e}
	c.kind, c.name, _ = strings.Cut(e.Subject, "/")
	if e.Action == actionRevokeAgain {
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
	if refusal := new(api.Problem); errors.As(err, &refusal) { // one refusal must not keep musterd from starting
		o, err = notRepeated("%v", refusal), nil
	}
	if err == nil && o.state != "" && c.entry.Action != actionEnter {
		_, err = t.Audit(actionRevokeAgain, e.Subject, db.Detail{"lost_action": c.entry.Action, "lost_detail": c.entry.Detail, "outcome": o.state})
	}
	return api.LostChange{AuditEntry: e, Revocation: o.state, Note: o.note}, err
}
