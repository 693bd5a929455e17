package recovery

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var allBMCsQuery = db.Define("recovery/bmcs", store.SelectBMCs+` ORDER BY bmc_id`)

// withdrawPower cancels pending power actions, which may already have been carried out, and
// clears the observed states, which fencing takes as evidence. An expunged machine loses its BMC:
// it may have been readmitted and be in use, and would be powered off as soon as recovery ends.
func withdrawPower(t *store.Tx) error {
	all, err := store.FindBMCs(t, allBMCsQuery)
	if err != nil {
		return err
	}
	for _, b := range all {
		if b.Operation.IsPending() {
			if err := t.FinishPower(b, "it was canceled because the database went back in time; request it again if it is still needed"); err != nil {
				return err
			}
		}
		tombstone, err := store.FindTombstone(t, b.ServerUUID)
		if err != nil {
			return err
		}
		if tombstone != nil {
			err = t.RemoveBMC(b, "the database went back in time, and the expunged machine may have been readmitted since")
		} else {
			b.State, b.DueAt = api.PowerUnknown, t.Now
			err = t.PutBMC(b)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// replayBMCRemoval repeats the lost removal of the BMC of a registered or expected machine.
func replayBMCRemoval(t *store.Tx, machine string) error {
	b, err := store.FindBMC(t, machine)
	if err == nil && b == nil {
		b, err = store.FindExpectedBMC(t, machine)
	}
	if err != nil {
		return err
	}
	return t.RemoveBMC(b, "it was removed by a change that the database lost")
}

// replayMarkShared marks a machine as shared, as a lost change did.
func replayMarkShared(t *store.Tx, uuid string) error {
	if o, err := store.FindOwnership(t, uuid); err != nil || o == api.SharedMachine {
		return err
	}
	if _, err := t.Exec(store.PutOwnershipQuery, uuid, string(api.SharedMachine)); err != nil {
		return err
	}
	if _, err := t.Audit(store.ActionSetOwnership, store.PowerSubject(uuid), db.Detail{"ownership": api.SharedMachine}); err != nil {
		return err
	}
	return replayBMCRemoval(t, uuid)
}
