package store

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// Audit actions of muster's own account in a BMC.
const (
	ActionIssueBMCAccount  = "issue_bmc_account"
	ActionOrderBMCPassword = "order_bmc_password" // its subject is the node, so that it wakes the node's poll
	ActionBMCAccountFailed = "bmc_account_failed"
)

const (
	// bmcAccountDeadline is how long muster keeps trying to reach a BMC in order to verify or rotate a password.
	bmcAccountDeadline = 20 * time.Minute
	// BMCRemovalDeadline is how long an erased machine has to report that it has removed muster's account.
	BMCRemovalDeadline = 5 * time.Minute
	// maxBMCPasswords limits the passwords of one account: one that has worked, and newer ones that were
	// issued but never seen to work.
	maxBMCPasswords = 8
)

// SelectBMCAccounts selects the columns that FindBMCAccounts reads.
const SelectBMCAccounts = `SELECT server_uuid, document, sealed, node_id, due_at FROM bmc_accounts`

var (
	// AllBMCAccountsQuery selects every account. Pass it to FindBMCAccounts.
	AllBMCAccountsQuery = db.Define("bmc-accounts/all", SelectBMCAccounts+` ORDER BY server_uuid`)
	bmcAccountQuery     = db.Define("bmc-accounts/get", SelectBMCAccounts+` WHERE server_uuid = $1`)
	putBMCAccountQuery  = db.Define("bmc-accounts/put", `
INSERT INTO bmc_accounts (server_uuid, document, sealed, node_id, due_at) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (server_uuid) DO UPDATE SET document = $2, sealed = $3, node_id = $4, due_at = $5`)
	deleteBMCAccountQuery = db.Define("bmc-accounts/drop", `DELETE FROM bmc_accounts WHERE server_uuid = $1`)
)

// A BMCAccount is the stored record of the account that muster creates in a machine's BMC. It grants no
// control by itself: the machine gets a BMC record only after muster has logged in and checked the identity.
//
// A password is stored before anything can set it, and is dropped only once a newer one has logged in. So
// whatever is interrupted, the BMC's password is one of the stored ones.
type BMCAccount struct {
	api.BMCAccount
	// Address is the address in the approved plan, or empty. ApprovedBy is the operator who approved that plan.
	Address    string `json:"address,omitempty"`
	ApprovedBy string `json:"approved_by,omitempty"`
	// IsClaim is set while only the word of the setup ties the newest password to the BMC at Address.
	IsClaim bool `json:"is_claim,omitempty"`
	// MayAskNode lets the node set a new password if the BMC refuses all the stored ones.
	MayAskNode bool `json:"may_ask_node,omitempty"`
	// AttemptID is random, and changes with every change of State. It tells a replica or a node whether the work
	// that it has carried out is still wanted.
	AttemptID string    `json:"attempt_id"`
	Deadline  time.Time `json:"deadline,omitzero"` // when the attempt fails
	Failures  int       `json:"failures,omitempty"`

	// The remaining fields are columns of their own.
	ServerUUID string     `json:"-"`
	Sealed     []byte     `json:"-"` // see Store.BMCPasswords
	NodeID     string     `json:"-"` // set in the state api.BMCAccountAwaitingNode
	DueAt      *time.Time `json:"-"` // nil if nothing is left to do
}

// FindBMCAccounts returns the accounts that the query q selects. Its SQL must begin with SelectBMCAccounts.
func FindBMCAccounts(from db.Querier, q *db.Query, args ...any) ([]*BMCAccount, error) {
	return db.Collect(from, q, args, scanBMCAccount)
}

// FindBMCAccount returns muster's account in the BMC of the machine with the given UUID, or nil.
func FindBMCAccount(from db.Querier, uuid string) (*BMCAccount, error) {
	a, _, err := db.CollectOne(from, bmcAccountQuery, []any{uuid}, scanBMCAccount)
	return a, err
}

func scanBMCAccount(scan db.Scan) (*BMCAccount, error) {
	a := new(BMCAccount)
	return a, scan(&a.ServerUUID, db.JSON(a), &a.Sealed, &a.NodeID, &a.DueAt)
}

// PutBMCAccount inserts or updates a.
func (t *Tx) PutBMCAccount(a *BMCAccount) error {
	document, err := json.Marshal(a)
	if err != nil {
		return err
	}
	_, err = t.Exec(putBMCAccountQuery, a.ServerUUID, string(document), a.Sealed, a.NodeID, a.DueAt)
	return err
}

// DeleteBMCAccount forgets muster's account in a machine's BMC, if there is one. It does not change the BMC.
func (t *Tx) DeleteBMCAccount(uuid string) error {
	_, err := t.Exec(deleteBMCAccountQuery, uuid)
	return err
}

// RemoveMachineBMC is like RemoveBMC, but also forgets an account that has not led to a BMC record yet, so
// that it cannot lead to one later.
func (t *Tx) RemoveMachineBMC(uuid, reason string) error {
	b, err := FindBMC(t, uuid)
	if err != nil {
		return err
	}
	if b != nil {
		return t.RemoveBMC(b, reason)
	}
	a, err := FindBMCAccount(t, uuid)
	if err != nil {
		return err
	}
	if a == nil {
		return nil
	}
	if _, err := t.Audit(ActionRemoveBMC, PowerSubject(uuid), db.Detail{"address": a.Address, "reason": reason}); err != nil {
		return err
	}
	return t.DeleteBMCAccount(uuid)
}

// MoveBMCAccount saves a in a new state. The state's work, if it has any, is due at once.
func (t *Tx) MoveBMCAccount(a *BMCAccount, to api.BMCAccountState) (err error) {
	if a.AttemptID, err = t.Store.NewID(); err != nil {
		return err
	}
	a.State, a.Error, a.Failures, a.NodeID = to, "", 0, ""
	a.DueAt, a.Deadline = nil, time.Time{}
	if a.IsChanging() {
		a.DueAt, a.Deadline = new(t.Now), t.Now.Add(bmcAccountDeadline)
	}
	return t.PutBMCAccount(a)
}

// FailBMCAccount ends the creation or change of a, and audits why. All its passwords remain stored.
func (t *Tx) FailBMCAccount(a *BMCAccount, reason string) error {
	if _, err := t.Audit(ActionBMCAccountFailed, PowerSubject(a.ServerUUID), db.Detail{"reason": reason}); err != nil {
		return err
	}
	if err := t.MoveBMCAccount(a, api.BMCAccountFailed); err != nil {
		return err
	}
	a.Error = reason
	return t.PutBMCAccount(a)
}

const bmcAccountOwner = "bmc account "

// BMCPasswords decrypts the passwords that the BMC may have for the account a, newest first.
func (s *Store) BMCPasswords(a *BMCAccount) (passwords []string, _ error) {
	plain, err := s.Vault.Open(a.Sealed, bmcAccountOwner+a.ServerUUID)
	if err != nil {
		return nil, fmt.Errorf("cannot decrypt the passwords of the BMC account of machine %s with this master key: %w", a.ServerUUID, err)
	}
	return passwords, json.Unmarshal(plain, &passwords)
}

// AddBMCPassword generates a password, makes it the newest of a, and returns it. The caller must save a.
func (t *Tx) AddBMCPassword(a *BMCAccount) (string, error) {
	var passwords []string
	if a.Sealed != nil {
		var err error
		if passwords, err = t.Store.BMCPasswords(a); err != nil {
			return "", err
		}
	}
	if len(passwords) == maxBMCPasswords {
		// Keep the last one, which has worked, and drop the oldest of those that never have.
		passwords = slices.Delete(passwords, maxBMCPasswords-2, maxBMCPasswords-1)
	}
	password, err := t.Store.newBMCPassword()
	if err != nil {
		return "", err
	}
	a.Sealed, err = t.SealJSON(slices.Insert(passwords, 0, password), bmcAccountOwner+a.ServerUUID)
	return password, err
}

// DropOlderBMCPasswords forgets the passwords of a that are older than the given one, with which muster has
// logged in. The caller must save a.
func (t *Tx) DropOlderBMCPasswords(a *BMCAccount, working string) error {
	passwords, err := t.Store.BMCPasswords(a)
	if err != nil {
		return err
	}
	i := slices.Index(passwords, working)
	if i < 0 {
		return nil // an even newer password has logged in meanwhile
	}
	if i < len(passwords)-1 || a.PasswordChangedAt.IsZero() {
		a.PasswordChangedAt = t.Now.UTC()
	}
	a.Sealed, err = t.SealJSON(passwords[:i+1], bmcAccountOwner+a.ServerUUID)
	return err
}

// bmcPasswordClasses are the kinds of characters in a BMC's password. Together they have 64 characters, so
// that a random byte chooses one without bias.
var bmcPasswordClasses = []string{"ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz", "0123456789", "-_"}

// newBMCPassword returns a random password of about 94 bits. It has 16 characters, which every BMC can store.
func (s *Store) newBMCPassword() (string, error) {
	alphabet := strings.Join(bmcPasswordClasses, "")
	for {
		password, err := s.RandomBytes(16)
		if err != nil {
			return "", err
		}
		for i, random := range password {
			password[i] = alphabet[int(random)%len(alphabet)]
		}
		if meetsVendorsRules(password) {
			return string(password), nil
		}
	}
}

// meetsVendorsRules reports whether a password has every class of characters, and repeats no character
// immediately. Several vendors' BMCs refuse other passwords.
func meetsVendorsRules(password []byte) bool {
	for _, class := range bmcPasswordClasses {
		if !bytes.ContainsAny(password, class) {
			return false
		}
	}
	return len(slices.Compact(slices.Clone(password))) == len(password)
}

// awaitBMCAccountRemoval keeps the account a, which may be nil, until the machine whose erasure x has just ended
// reports on its removal. An agent of version 0.1.0 never does, so the account counts as failed until then. It
// is the only failed account that can become due.
func (t *Tx) awaitBMCAccountRemoval(a *BMCAccount, x *MachineErasure) error {
	if a == nil {
		return nil
	}
	ends, err := EndsBMCAccount(t, x)
	if err != nil {
		return err
	}
	if !ends {
		return nil
	}
	if err := t.MoveBMCAccount(a, api.BMCAccountFailed); err != nil {
		return err
	}
	a.Error, a.DueAt = "the erased machine has yet to remove the account", new(t.Now.Add(BMCRemovalDeadline))
	return t.PutBMCAccount(a)
}

// EndsBMCAccount reports whether a machine's erasure has ended so that the machine should remove muster's
// account from its BMC. An expunged machine with data left keeps the account, so that muster can keep it off.
func EndsBMCAccount(from db.Querier, x *MachineErasure) (bool, error) {
	if x.IsOpen() || !x.Recognized || x.KeepOn {
		return false, nil
	}
	n, err := FindNode(from, x.ServerUUID)
	if err != nil {
		return false, err
	}
	if n.ID != x.NodeID {
		return false, nil // the machine has been set up again, and the account is that of its new node
	}
	if n.Policy != api.PolicyExpunged {
		return true, nil
	}
	for _, id := range x.ErasureIDs {
		e, err := FindErasure(from, id)
		if err != nil {
			return false, err
		}
		if e.State != api.ErasureErased {
			return false, nil
		}
	}
	return x.FailedSkip() == nil, nil
}
