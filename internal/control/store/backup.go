package store

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// RecordBackup adds an audit entry for a finished backup, which contains the audit log up to the
// entry numbered seq.
func (s *Store) RecordBackup(ctx context.Context, now time.Time, by api.Caller, seq, size int64) error {
	return s.Write(ctx, "recording a backup", now, by, func(t *Tx) error {
		_, err := t.Audit("backup", "store", db.Detail{"seq": seq, "bytes": size})
		return err
	})
}

// RecordRestoredBackup adds an audit entry for the backup that the database was restored from. A backup does not
// contain its own audit entry, because RecordBackup runs after the backup is written.
func (s *Store) RecordRestoredBackup(ctx context.Context, now time.Time, by api.Caller, seq, size int64, createdAt time.Time) error {
	return s.Write(ctx, "recording the restored backup", now, by, func(t *Tx) error {
		_, err := t.Audit("backup", "store", db.Detail{"seq": seq, "bytes": size, "created_at": createdAt.UTC().Format(time.RFC3339)})
		return err
	})
}

// LastBackup returns when "musterd backup" last succeeded, or the zero time if the audit log
// records no backup.
func (s *Store) LastBackup(ctx context.Context) (at time.Time, err error) {
	err = s.Read(ctx, "reading the time of the last backup", func(r *db.ReadTx) error {
		var detail struct {
			CreatedAt time.Time `json:"created_at"`
		}
		// The audit entry's own time is scanned into CreatedAt first. An entry from RecordRestoredBackup
		// has the backup's real time in its detail, and decoding the detail then overwrites CreatedAt.
		_, err := r.Get(db.LastAuditEntryQuery, []any{"store", "backup"}, &detail.CreatedAt, new(string), db.JSON(&detail))
		at = detail.CreatedAt
		return err
	})
	return at, err
}

// CheckExportedMasterKeys checks that the given master keys can decrypt a backup, of which c is a
// chunk. If c holds the table master_key, and the current or previous fingerprint there matches none
// of the keys, it returns ErrWrongMasterKey. It returns nil for the chunks of all other tables.
func CheckExportedMasterKeys(c db.Chunk, masters [][]byte) error {
	if c.Table != "master_key" {
		return nil
	}
	for i, column := range c.Columns {
		if column != "fingerprint" && column != "previous_fingerprint" {
			continue
		}
		fingerprint := c.Rows[0][i]
		isKnown := slices.ContainsFunc(masters, func(m []byte) bool { return fingerprint == MasterKeyFingerprint(m) })
		if fingerprint != "" && !isKnown {
			return ErrWrongMasterKey
		}
	}
	return nil
}
