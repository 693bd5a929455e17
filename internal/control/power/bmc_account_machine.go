package power

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// actionBMCAccountRemoved is the audit action for an erased machine that has removed muster's account.
const actionBMCAccountRemoved = "bmc_account_removed"

// nodeOrderDeadline is how long a node has to set a new password. It is long because after a restore of the
// database, a node may receive nothing until an admin has reviewed it.
const nodeOrderDeadline = 24 * time.Hour

var accountOfNodeQuery = db.Define("bmc-accounts/of-node", store.SelectBMCAccounts+` WHERE node_id = $1 AND node_id <> ''`)

// askNode orders the machine's node to set a new password through the BMC's host interface. The node cannot
// change the address at which muster logs in. why completes the error if the machine has no node.
func askNode(t *store.Tx, a *store.BMCAccount, why string) error {
	m, err := store.FindMachine(t, a.ServerUUID)
	if err != nil {
		return err
	}
	if !hasUnexpungedNode(m) {
		return t.FailBMCAccount(a, why+", and the machine has no node that could set a new password; "+
			"set the machine up again, or run muster machine bmc confirm "+a.ServerUUID+" --username NAME")
	}
	if _, err := t.AddBMCPassword(a); err != nil {
		return err
	}
	if _, err := t.Audit(store.ActionOrderBMCPassword, store.NodeSubject(m.Node.ID), db.Detail{"reason": why}); err != nil {
		return err
	}
	if err := t.MoveBMCAccount(a, api.BMCAccountAwaitingNode); err != nil {
		return err
	}
	a.NodeID, a.MayAskNode = m.Node.ID, false
	a.DueAt = new(t.Now.Add(nodeOrderDeadline))
	return t.PutBMCAccount(a)
}

// FollowBMCOrder returns the order to answer a node's poll with, or nil if the node has none left. It first
// saves the result of the order, if the poll has it.
func FollowBMCOrder(ctx context.Context, c *core.Core, by api.Caller, poll api.LinkPoll) (*api.BMCOrder, error) {
	found, err := db.Load(ctx, c.Read, "reading a node's BMC order", func(r *db.ReadTx) ([]*store.BMCAccount, error) {
		return store.FindBMCAccounts(r, accountOfNodeQuery, by.NodeID)
	})
	if err != nil {
		return nil, err
	}
	if len(found) == 0 {
		return nil, nil
	}
	a, result := found[0], poll.BMC
	if poll.Capability < api.BMCAccountCapability {
		result = &api.BMCResult{Order: a.AttemptID, Error: "its agent is too old; upgrade it"}
	}
	if result != nil && result.Order == a.AttemptID {
		return nil, c.Write(ctx, "saving the result of a BMC order", c.Now(), by, func(t *store.Tx) error {
			return saveNodeResult(t, a.ServerUUID, *result)
		})
	}
	passwords, err := c.BMCPasswords(a)
	if err != nil {
		// The node must still get its other updates.
		c.Log.Warn("cannot order a node to set its BMC's password", "node", by.NodeID, "error", err)
		return nil, nil
	}
	return &api.BMCOrder{ID: a.AttemptID, BMCLogin: api.BMCLogin{Username: a.Username, Password: passwords[0]}}, nil
}

// saveNodeResult has the password verified that a node has set, or records why the node could not set it.
func saveNodeResult(t *store.Tx, uuid string, result api.BMCResult) error {
	a, err := store.FindBMCAccount(t, uuid)
	if err != nil {
		return err
	}
	if a == nil || a.AttemptID != result.Order {
		return nil
	}
	if result.Error != "" {
		return t.FailBMCAccount(a, fmt.Sprintf("the node could not set a new password: %s; then %s", api.OneLine(result.Error), rotateAdvice(a)))
	}
	b, err := store.FindBMC(t, uuid)
	if err != nil {
		return err
	}
	if b != nil { // the refusals were those of a password that is now replaced
		if err := clearRefusals(t, accountNames(a.Username, b.Address)); err != nil {
			return err
		}
	}
	return t.MoveBMCAccount(a, api.BMCAccountVerifying)
}

// RecheckBMCAccounts has each of muster's own accounts checked, because a restored database may have lost a
// rotation. If a BMC refuses the stored passwords, its node sets a new one.
func RecheckBMCAccounts(t *store.Tx) error {
	all, err := store.FindBMCAccounts(t, store.AllBMCAccountsQuery)
	if err != nil {
		return err
	}
	for _, a := range all {
		b, err := store.FindBMC(t, a.ServerUUID)
		if err != nil {
			return err
		}
		wasNeverUsable := b == nil && !a.IsChanging()
		if wasNeverUsable || a.State == api.BMCAccountCreating {
			continue
		}
		tombstone, err := store.FindTombstone(t, a.ServerUUID)
		if err != nil {
			return err
		}
		if tombstone != nil { // a verification would lead to a power-off
			const reason = "the database went back in time, and the expunged machine may have been readmitted since"
			if err := DistrustBMC(t, a.ServerUUID, reason); err != nil {
				return err
			}
			continue
		}
		// This also withdraws an order, whose password may have been replaced since.
		next := api.BMCAccountVerifying
		if a.State == api.BMCAccountRotating {
			next = a.State
		}
		a.IsClaim = a.IsClaim && a.IsChanging()
		a.MayAskNode = true
		if err := t.MoveBMCAccount(a, next); err != nil {
			return err
		}
	}
	return nil
}

// SaveAccountRemoval records the result of a machine's removal of muster's account, after its erasure.
func SaveAccountRemoval(t *store.Tx, uuid string, result api.BMCResult) error {
	a, err := store.FindBMCAccount(t, uuid)
	if err != nil {
		return err
	}
	switch {
	case result.Error != "":
		return failRemoval(t, uuid, a, "the erasure could not remove the account: "+api.OneLine(result.Error))
	case !result.Removed && a != nil:
		return failRemoval(t, uuid, a, "the erasure found no BMC with the account "+a.Username)
	case !result.Removed:
		return nil
	}
	if _, err := t.Audit(actionBMCAccountRemoved, store.PowerSubject(uuid), nil); err != nil {
		return err
	}
	if a == nil {
		return nil // a login that an operator has confirmed stays
	}
	b, err := store.FindBMC(t, uuid)
	if err != nil {
		return err
	}
	if b == nil {
		return t.DeleteBMCAccount(uuid)
	}
	return t.RemoveBMC(b, "the erasure removed muster's account")
}

// failRemoval records why an erased machine's BMC may still have muster's account. a is the record of that
// account, or nil. It is kept only if muster still controls the machine's power with it.
func failRemoval(t *store.Tx, uuid string, a *store.BMCAccount, why string) error {
	reason := why + "; remove it in the BMC's own settings"
	b, err := store.FindBMC(t, uuid)
	if err != nil {
		return err
	}
	if a != nil && b != nil {
		return t.FailBMCAccount(a, reason)
	}
	if _, err := t.Audit(store.ActionBMCAccountFailed, store.PowerSubject(uuid), db.Detail{"reason": reason}); err != nil {
		return err
	}
	return t.DeleteBMCAccount(uuid)
}

// isRemovingAccount reports whether a machine has just erased its disks, and needs its power to remove muster's
// account from its BMC b. It then powers itself off.
func isRemovingAccount(from db.Querier, b *store.BMC, now time.Time) (bool, error) {
	if !b.OwnAccount {
		return false, nil
	}
	n, err := store.FindNode(from, b.ServerUUID)
	if err != nil {
		return false, err
	}
	x, err := store.FindMachineErasure(from, n.ID)
	if err != nil {
		return false, err
	}
	if x == nil || x.BMCReported {
		return false, nil
	}
	isDue, err := store.EndsBMCAccount(from, x)
	return isDue && clock.Since(*x.EndedAt, now) < api.MaxPowerAge, err
}
