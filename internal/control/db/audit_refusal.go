package db

import (
	"context"
	"time"

	"muster.internal/api"
)

// A Refusal is the audit entry for one or more refused requests.
type Refusal struct {
	Actor, Operation string
	Detail           Detail
}

// AuditRefusals appends audit entries for refused requests. Such entries do not count as changes: they
// neither close the channel of Changed nor advance ChangeHead or ChangeCount.
func (d *DB) AuditRefusals(ctx context.Context, now time.Time, refusals []Refusal) error {
	return d.Write(ctx, "recording refused requests", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true // marks the write as bookkeeping, which ChangeCount ignores
		var rows []any
		for _, r := range refusals {
			_, row, err := t.nextEntry(r.Actor, api.ActionRefused, api.RefusalSubjectPrefix+r.Operation, r.Detail)
			if err != nil {
				return err
			}
			rows = append(rows, row...)
		}
		return t.WriteAuditRows(rows)
	})
}

// ChangeHeadQuery selects the sequence number of the last audit entry that is not a refusal.
var ChangeHeadQuery = Define("audit/change-head", `SELECT seq - refusals FROM audit_head WHERE id = 1`)

// ChangeHead returns the sequence number of the last audit entry that is not for a refused request.
func (d *DB) ChangeHead(ctx context.Context) (int64, error) {
	var seq int64
	err := d.Read(ctx, "reading the position of the last change", func(r *ReadTx) error {
		_, err := r.Get(ChangeHeadQuery, nil, &seq)
		return err
	})
	return seq, err
}

// onlyRefusals reports whether a commit recorded refused requests and nothing else. jobs is the number
// of writes that were batched into the commit, and audited holds their audit entries. Checking the first
// entry is enough, because AuditRefusals appends no other kind.
func onlyRefusals(jobs int, audited []api.AuditEntry) bool {
	return jobs == 1 && len(audited) > 0 && api.IsRefusalSubject(audited[0].Subject)
}
