package fleet

import (
	"context"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// ActionArchiveAudit is the audit action that records a new archive.
const ActionArchiveAudit = "archive_audit"

// IsAuditExcerpt reports whether the database must keep a copy of e when e is archived. It
// covers every query that uses db.SelectWithExcerpts.
func IsAuditExcerpt(e api.AuditEntry) bool {
	switch subjectType, _, _ := strings.Cut(e.Subject, "/"); {
	case e.Seq == 1: // the planner's seed
		return true
	case subjectType == "registration":
		return lifecycle.MayExtend(e)
	case subjectType == "node", subjectType == "disk": // for a repeated expunge
		return e.Action == string(lifecycle.Expunge) || e.Action == string(lifecycle.ExpungeDisk)
	}
	return e.Subject == "store" && e.Action == "backup" // for LastBackup
}

// RecordAuditArchive deletes the audit entries that an archive holds. The caller must have read
// the archive back and verified it. See also db.Tx.AddArchive.
func (s *Fleet) RecordAuditArchive(ctx context.Context, now time.Time, a db.Archive, excerpts []api.AuditEntry) error {
	return s.Write(ctx, "recording an audit archive", now, api.SystemCaller, func(t *store.Tx) error {
		if err := t.AddArchive(a, excerpts); err != nil {
			return err
		}
		_, err := t.Audit(ActionArchiveAudit, "store", db.Detail{"first": a.First, "last": a.Last, "digest": a.Digest})
		return err
	})
}
