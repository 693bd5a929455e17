package db

import (
	"context"
	"io/fs"
	"slices"
	"time"

	"github.com/pressly/goose/v3"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
)

// Size returns the size of the database in bytes.
func (d *DB) Size(ctx context.Context) (bytes int64, err error) {
	query := `SELECT page_count * page_size FROM pragma_page_count(), pragma_page_size()`
	if d.Shared() {
		query = `SELECT pg_database_size(current_database())`
	}
	err = d.readPool.QueryRowContext(ctx, query).Scan(&bytes)
	return bytes, err
}

// File returns the path of a SQLite database on disk, or "".
func (d *DB) File() string {
	if e, is := d.engine.(*sqlite); is && e.file != nil {
		return e.path
	}
	return ""
}

// CheckWritable commits a write that changes nothing.
func (d *DB) CheckWritable(ctx context.Context) error {
	return d.Write(ctx, "testing a write", time.Time{}, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		_, err := t.Exec(touchHeadQuery)
		return err
	})
}

// A SchemaState compares the migrations that a database has with those of this program.
type SchemaState struct {
	Version int64   // this program's newest migration
	Missing []int64 // known, but not applied
	Unknown []int64 // applied by a newer program
}

// Schema returns the state of the database's schema.
func (d *DB) Schema(ctx context.Context) (s SchemaState, err error) {
	rows, err := d.readPool.QueryContext(ctx, `SELECT DISTINCT version_id FROM goose_db_version WHERE version_id > 0 ORDER BY version_id`)
	if err != nil {
		return s, err
	}
	defer rows.Close()
	for rows.Next() {
		var version int64
		if err := rows.Scan(&version); err != nil {
			return s, err
		}
		s.Unknown = append(s.Unknown, version)
	}
	files, err := fs.Glob(Migrations, "migrations/*.sql")
	if err != nil {
		return s, err
	}
	for _, file := range files {
		if s.Version, err = goose.NumericComponent(file); err != nil {
			return s, err
		}
		if i := slices.Index(s.Unknown, s.Version); i >= 0 {
			s.Unknown = slices.Delete(s.Unknown, i, i+1)
		} else {
			s.Missing = append(s.Missing, s.Version)
		}
	}
	return s, rows.Err()
}

// VerifyRecentAudit verifies the hash chain of the newest limit entries, and that it ends at the
// stored head. It returns the verdict and the number of entries read.
func (d *DB) VerifyRecentAudit(ctx context.Context, limit int) (v api.AuditVerdict, read int, err error) {
	err = d.Snapshot(ctx, "verifying the newest audit entries", func(r *ReadTx) error {
		var seq int64
		var hash string
		if _, err := r.Get(headHashQuery, nil, &seq, &hash); err != nil {
			return err
		}
		v, read = api.AuditVerdict{OK: true}, 0
		if err := r.Each(auditAfterQuery, []any{seq - int64(limit), limit + 1}, func(scan func(...any) error) error {
			e, err := ScanAuditEntry(scan)
			if read++; read == 1 {
				v.VerifiedTo, v.Head = e.Seq-1, e.PrevHash
			}
			if err == nil && v.OK {
				audit.VerifyNext(&v, e)
			}
			return err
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

var headHashQuery = Define("audit/head-hash", `SELECT seq, hash FROM audit_head WHERE id = 1`)
