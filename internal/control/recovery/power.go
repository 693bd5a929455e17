package recovery

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
)

// withdrawPower discards the power state that a restored database can no longer vouch for. It cancels
// pending power actions, which may already have been carried out. It clears the observed power states,
// because a stale "off" would be taken as proof that a machine's workloads have stopped. It also removes
// the BMC of each expunged machine: a change that the database lost may have readmitted the machine, and
// with a BMC the control plane would power it off as soon as recovery mode ends.
func withdrawPower(t *store.Tx) error {
	all, err := store.FindBMCs(t, store.AllBMCsQuery)
	if err != nil {
		return err
	}
	for _, b := range all {
		if b.Operation.IsPending() {
			const reason = "the database went back in time, so it may have been carried out; see muster machine power status before you request it again"
			if err := t.FinishPower(b, reason); err != nil {
				return err
			}
		}
		tombstone, err := store.FindTombstone(t, b.ServerUUID)
		if err != nil {
			return err
		}
		if tombstone != nil {
			err = power.DistrustBMC(t, b.ServerUUID, "the database went back in time, and the expunged machine may have been readmitted since")
		} else {
			b.State, b.DueAt = api.PowerUnknown, t.Now
			err = t.PutBMC(b)
		}
		if err != nil {
			return err
		}
	}
	return power.RecheckBMCAccounts(t)
}

// removeBMC repeats the removal of a BMC, after the database has lost that change. The BMC belongs to a
// registered machine, or to one that an operator has entered in advance of its first boot.
func removeBMC(c lostChange) (outcome, error) {
	b, err := store.FindBMC(c.Tx, c.name)
	if err != nil {
		return outcome{}, err
	}
	// An account that has not been verified yet would lead to a BMC record later.
	if err := c.DeleteBMCAccount(c.name); err != nil {
		return outcome{}, err
	}
	if b == nil {
		if b, err = store.FindExpectedBMC(c.Tx, c.name); err != nil {
			return outcome{}, err
		}
	}
	return repeated(b != nil, "the BMC is removed"), c.RemoveBMC(b, "it was removed by a change that the database lost")
}

// markShared repeats a change that the database has lost, and that marked a machine as shared rather than
// owned by the fleet. Like the original change, it also removes the machine's BMC.
func markShared(c lostChange) (outcome, error) {
	if detailOf[struct{ Ownership api.Ownership }](c).Ownership != api.SharedMachine {
		return outcome{}, nil
	}
	ownership, err := power.FindOwnership(c.Tx, c.name)
	if err != nil {
		return outcome{}, err
	}
	if ownership == api.SharedMachine {
		return nothingToRevoke, nil
	}
	if _, err := c.Exec(power.PutOwnershipQuery, c.name, string(api.SharedMachine)); err != nil {
		return outcome{}, err
	}
	if _, err := c.Audit(power.ActionSetOwnership, store.PowerSubject(c.name), db.Detail{"ownership": api.SharedMachine}); err != nil {
		return outcome{}, err
	}
	_, err = removeBMC(c)
	return repeated(true, "the machine is shared, and has no BMC"), err
}
