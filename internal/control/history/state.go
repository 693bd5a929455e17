package history

import (
	"context"
	"time"

	"muster.internal/internal/control/db"
	"muster.internal/internal/proto/checkpoint"
)

var getRecoveryQuery = db.Define("recovery/get", `
SELECT lost, active, since, cause, restored_seq, restored_at, resumed, journaled
FROM recovery
WHERE id = 1`)

// A State is the stored state of recovery mode, which the control plane enters when its database has gone
// back in time, for example through a restore. A checkpoint is a signed reference to an audit log entry.
type State struct {
	Active bool
	// Incarnation is the number that new checkpoints carry. It increases whenever recovery mode ends;
	// see checkpoint.Checkpoint.
	Incarnation int64
	// ResumedAt is when recovery mode last ended. RestoredSeq is the sequence number of the audit log's
	// last entry at the start of the latest recovery. Both are zero if there has been no recovery.
	ResumedAt   time.Time
	RestoredSeq int64

	Since      time.Time // when the latest recovery began
	RestoredAt time.Time // the time of audit entry RestoredSeq
	Cause      string
	Lost       checkpoint.Checkpoint // the newest checkpoint that the database lacks; may be zero
	// Resumed is the checkpoint made when recovery mode last ended. It is signed, so that write access
	// to the database is not enough to raise Incarnation.
	Resumed   string
	Journaled bool // a replica's journal had all the changes that the database lost
}

// FindState reads the state of recovery mode.
func FindState(from db.Querier, signer *checkpoint.Signer) (st State, err error) {
	var lost string
	found, err := from.Get(getRecoveryQuery, nil, &lost, db.Fields(&st))
	if err != nil {
		return st, err
	}
	if !found {
		return st, nil // there has never been a recovery
	}
	// The errors are ignored because either stored checkpoint may be empty, which gives the zero Checkpoint.
	st.Lost, _ = checkpoint.Parse(lost)
	resumed, _ := signer.Verify(st.Resumed)
	st.Incarnation, st.ResumedAt = resumed.Incarnation, resumed.At
	return st, nil
}

// FindTimeSinceRecovery returns how long ago the latest recovery ended. The result is 0 during a recovery, and nil if
// there has never been one.
func FindTimeSinceRecovery(from db.Querier, now time.Time) (*time.Duration, error) {
	var st State
	found, err := from.Get(getRecoveryQuery, nil, new(string), db.Fields(&st))
	if err != nil {
		return nil, err
	}
	if !found {
		return nil, nil
	}
	if st.Active {
		return new(time.Duration(0)), nil
	}
	resumed, _ := checkpoint.Parse(st.Resumed) // without a checkpoint, the recovery counts as long past
	return new(now.Sub(resumed.At)), nil
}

// readState returns the state of recovery mode.
func (h *Cache) readState(ctx context.Context) (State, error) {
	return db.Load(ctx, h.store.Read, "reading the recovery state", func(r *db.ReadTx) (State, error) {
		return FindState(r, h.store.Signer)
	})
}
