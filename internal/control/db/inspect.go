package db

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
)

const sqliteSizeSQL = `SELECT page_count * page_size FROM pragma_page_count(), pragma_page_size()`

// Size returns the size of the database in bytes.
func (d *DB) Size(ctx context.Context) (bytes int64, err error) {
	query := sqliteSizeSQL
	if d.Shared() {
		query = `SELECT pg_database_size(current_database())`
	}
	err = d.readPool.QueryRowContext(ctx, query).Scan(&bytes)
	return bytes, err
}

// File returns the path of a SQLite database on disk, or "".
func (d *DB) File() string {
	if e := d.onDisk(); e != nil {
		return e.path
	}
	return ""
}

// CheckWritable commits a write that changes nothing.
func (d *DB) CheckWritable(ctx context.Context) error {
	return d.Write(ctx, "testing a write", time.Time{}, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true // do not count this write as a change
		_, err := t.Exec(touchHeadQuery)
		return err
	})
}

// VerifyRecentAudit verifies the hash chain of the given number of newest audit entries. It also
// checks that the last entry has the sequence number and hash recorded in the table audit_head. It
// returns the result and the number of entries read.
func (d *DB) VerifyRecentAudit(ctx context.Context, limit int) (v api.AuditVerdict, read int, err error) {
	err = d.Snapshot(ctx, "verifying the newest audit entries", func(r *ReadTx) error {
		var seq int64
		var hash string
		if _, err := r.Get(headPositionQuery, nil, &seq, &hash); err != nil {
			return err
		}
		v, read = api.AuditVerdict{OK: true}, 0
		if err := r.Each(auditAfterQuery, []any{seq - int64(limit), limit + 1}, func(scan Scan) error {
			e, err := ScanAuditEntry(scan)
			if err != nil {
				return err
			}
			read++
			if read == 1 { // the chain is trusted up to the first entry that is read
				v.VerifiedTo, v.Head = e.Seq-1, e.PrevHash
			}
			if v.OK {
				audit.VerifyNext(&v, e)
			}
			return nil
		}); err != nil {
			return err
		}
		if v.OK && (v.VerifiedTo != seq || v.Head != hash) {
			v.OK, v.BrokenAt, v.Reason = false, v.VerifiedTo+1, "the newest entry is not the one that was written last"
		}
		return nil
	})
	return v, read, err
}
