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

// A State is the stored state of recovery mode.
type State struct {
	Active bool
	// Incarnation is that of the checkpoints to sign. See checkpoint.Checkpoint.
	Incarnation int64
	// ResumedAt is when the incarnation began, and RestoredSeq the last audit entry before the latest
	// recovery. They are zero if there has been none.
	ResumedAt   time.Time
	RestoredSeq int64

	Since, RestoredAt time.Time
	Cause             string
	Lost              checkpoint.Checkpoint
	Resumed           string // signed, so that write access to the database cannot raise Incarnation
	Journaled         bool   // a replica's journal had all the lost changes
}

// FindState reads the state of recovery mode.
func FindState(from db.Querier, signer *checkpoint.Signer) (st State, err error) {
	var lost string
	found, err := from.Get(getRecoveryQuery, nil, &lost, db.Fields(&st))
	if err != nil || !found {
		return st, err
	}
	st.Lost, _ = checkpoint.Parse(lost)     // zero if there is none
	resumed, _ := signer.Verify(st.Resumed) // likewise
	st.Incarnation, st.ResumedAt = resumed.Incarnation, resumed.At
	return st, nil
}

// readState returns the state of recovery mode.
func (h *Cache) readState(ctx context.Context) (State, error) {
	return db.Load(ctx, h.store.Read, "reading the recovery state", func(r *db.ReadTx) (State, error) {
		return FindState(r, h.store.Signer)
	})
}
