package db

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/proto/checkpoint"
)

const selectArchives = `SELECT first_seq AS "first", last_seq AS "last", hash, digest, seal FROM audit_archives `

var (
	archivesAfterQuery = Define("audit-archives/after", selectArchives+`WHERE last_seq > $1 ORDER BY last_seq LIMIT $2`)
	newestArchiveQuery = Define("audit-archives/newest", selectArchives+`WHERE last_seq > 0 ORDER BY last_seq DESC LIMIT 1`)
	addArchiveQuery    = Define("audit-archives/add", `
INSERT INTO audit_archives (first_seq, last_seq, hash, digest, seal) VALUES ($1, $2, $3, $4, $5)`)
	dropArchivedQuery = Define("audit/drop-archived", `DELETE FROM audit WHERE seq >= $1 AND seq <= $2`)
	addExcerptsQuery  = DefineBatch("audit-excerpts/add", func(n int) string {
		return `INSERT INTO audit_excerpts (` + auditColumns + `) VALUES ` + ValuesList(n, entryColumns)
	})
)

const auditColumns = `seq, at, actor, action, subject, detail, prev_hash, hash`

// SelectWithExcerpts returns SQL that selects the audit entries which satisfy an SQL condition, in the
// form that ScanAuditEntry reads. Besides the audit table, it searches audit_excerpts, where AddArchive
// keeps copies of some archived entries.
func SelectWithExcerpts(where string) string {
	return `SELECT ` + auditColumns + ` FROM audit WHERE ` + where + ` UNION ALL SELECT ` + auditColumns + ` FROM audit_excerpts WHERE ` + where
}

// An Archive is a run of audit entries that has moved to the blob store. The archives hold
// entries 1 to the newest archive's Last, and the audit table holds the rest.
type Archive struct {
	First, Last int64
	Hash        string // the hash of the entry with sequence number Last
	Digest      string // the digest of the blob that holds the entries
	Seal        string // musterd's signature of Last and Hash; see checkpoint.Signer.Seal
}

// Sealed reports whether a.Seal is a valid signature of a.Last and a.Hash under the public key in v.
// Anyone who can write to the database can add an archive's row, so only that signature proves that musterd
// archived the entries.
func (a Archive) Sealed(v checkpoint.Verifier) bool { return v.VerifySeal(a.Seal, a.Last, a.Hash) }

// FindNewestArchive returns the archive that ends just before the first entry of the audit table. It
// returns the zero Archive if nothing has been archived.
func FindNewestArchive(from Querier) (Archive, error) {
	newest, _, err := Get[Archive](from, newestArchiveQuery)
	return newest, err
}

// NewestArchive is like FindNewestArchive, for a caller that has no open transaction.
func (d *DB) NewestArchive(ctx context.Context) (Archive, error) {
	return Load(ctx, d.Read, "reading the end of the audit archives", func(r *ReadTx) (Archive, error) {
		return FindNewestArchive(r)
	})
}

// ArchivesAfter returns, oldest first, the archives that have entries with a sequence number above
// seq. The argument limit is the maximum number of archives.
func (d *DB) ArchivesAfter(ctx context.Context, seq int64, limit int) ([]Archive, error) {
	return Load(ctx, d.Read, "listing audit archives", func(r *ReadTx) ([]Archive, error) {
		return Select[Archive](r, archivesAfterQuery, seq, limit)
	})
}

// CheckNotArchived returns a CodeGone problem if the audit entry with sequence number after+1 has been
// archived. A caller that reads the log from that entry on should read first and check afterwards, so
// that the check also notices entries that were archived during the read.
func (d *DB) CheckNotArchived(ctx context.Context, after int64) error {
	a, err := d.NewestArchive(ctx)
	if err != nil {
		return err
	}
	if after >= a.Last {
		return nil
	}
	return api.Problemf(api.CodeGone, "cannot read audit entry %d: entries up to %d have been archived; "+
		"continue after %[2]d, and read the earlier ones with muster audit export", after+1, a.Last)
}

// AddArchive records an archive and deletes its entries from the audit table. excerpts are those of
// the entries that must stay readable; they are copied to audit_excerpts. It returns CodeConflict if
// another replica has archived the entries first.
func (t *Tx) AddArchive(a Archive, excerpts []api.AuditEntry) error {
	newest, err := FindNewestArchive(t)
	if err != nil {
		return err
	}
	if a.First != newest.Last+1 {
		return api.Problemf(api.CodeConflict, "cannot archive audit entries from %d: the archives end at %d", a.First, newest.Last)
	}
	if _, err := t.Exec(addArchiveQuery, a.First, a.Last, a.Hash, a.Digest, a.Seal); err != nil {
		return err
	}
	for part := range slices.Chunk(excerpts, MaxBatchRows) {
		var rows []any
		for _, e := range part {
			rows = append(rows, auditRow(e)...)
		}
		if _, err := t.ExecBatch(addExcerptsQuery, entryColumns, rows); err != nil {
			return err
		}
	}
	_, err = t.Exec(dropArchivedQuery, a.First, a.Last)
	return err
}
