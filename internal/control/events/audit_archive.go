package events

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/checkpoint"
)

const (
	// MaxArchiveEntries is the most entries in one archive. It also bounds the transaction that deletes them.
	MaxArchiveEntries = 5000
	// MinLiveEntries is the number of newest entries that are never archived, however old.
	MinLiveEntries = 100
)

// ArchiveAudit moves the audit entries that are past their retention to the blob store.
func (s *Service) ArchiveAudit(ctx context.Context) error {
	// Rounding the cutoff to a whole day produces one archive a day, and makes all replicas choose the
	// same boundaries.
	return s.ArchiveAuditBefore(ctx, s.Now().Add(-s.auditRetention).Truncate(24*time.Hour))
}

// ArchiveAuditBefore moves the entries that are older than cutoff to the blob store. The newest
// MinLiveEntries entries always stay in the database.
func (s *Service) ArchiveAuditBefore(ctx context.Context, cutoff time.Time) error {
	previous, ends, err := s.planArchives(ctx, cutoff)
	if err != nil {
		return fmt.Errorf("cannot archive audit entries: %w", err)
	}
	for _, end := range ends {
		a := db.Archive{First: previous.Last + 1, Last: end.Seq, Hash: end.Hash}
		if err := s.addArchive(ctx, previous, a); err != nil {
			if newest, _ := s.NewestArchive(ctx); newest.Last >= a.First { // another replica was faster
				return nil
			}
			return fmt.Errorf("cannot archive audit entries %d to %d, so they stay in the database: %w", a.First, a.Last, err)
		}
		s.Log.Info("archived audit entries", "first", a.First, "last", a.Last, "store", s.Blobs.Audit.String())
		previous = a
	}
	return nil
}

// planArchives divides the audit entries older than cutoff into new archives. It returns the newest
// existing archive, and the position of the last entry of each new archive. It also verifies the log's
// hash chain, because the archives will be signed, which would make altered entries look authentic.
func (s *Service) planArchives(ctx context.Context, cutoff time.Time) (previous db.Archive, ends []db.Position, err error) {
	now := s.Now()
	head, err := s.Position(ctx)
	if err != nil {
		return previous, nil, err
	}
	mustStay := func(e api.AuditEntry) bool {
		if e.Seq > head.Seq-MinLiveEntries {
			return true
		}
		// An entry that is dated far in the future came from a wrong clock. It must not keep the old
		// entries after it from being archived.
		isFarFuture := !e.At.Before(now.Add(store.DefaultAuditRetention))
		return !e.At.Before(cutoff) && !isFarFuture
	}
	oldest, err := s.AuditAfter(ctx, 0, "", 1)
	if err != nil {
		return previous, nil, err
	}
	if len(oldest) == 0 || mustStay(oldest[0]) {
		return previous, nil, nil // nothing is due, so the log need not be read
	}

	// Walk the log up to the first entry that must stay in the database, and end an archive after every
	// MaxArchiveEntries entries.
	var (
		stopped bool        // an entry that must stay has been seen
		hasHead bool        // the log still contains the head that was read above
		start   int64       // the sequence number before the oldest entry in the database
		lastOld db.Position // the last entry to archive
	)
	v, previous, err := s.WalkAudit(ctx, func(e api.AuditEntry, first bool) {
		if first { // the walk may start over
			stopped, hasHead = false, false
			start = e.Seq - 1
			lastOld = db.Position{}
			ends = nil
		}
		at := db.Position{Seq: e.Seq, Hash: e.Hash}
		hasHead = hasHead || at == head
		stopped = stopped || mustStay(e)
		if stopped {
			return
		}
		if e.At.Before(cutoff) {
			lastOld = at
		}
		if (e.Seq-start)%MaxArchiveEntries == 0 {
			ends = append(ends, at)
		}
	})
	switch {
	case err != nil:
		return previous, nil, err
	case !v.OK || !hasHead:
		return previous, nil, fmt.Errorf("the log is not intact (%s); run muster audit verify", cmp.Or(v.Reason, "it was replaced"))
	case lastOld.Seq == 0:
		return previous, nil, nil
	}

	// The last archive ends with the last old entry.
	ends = slices.DeleteFunc(ends, func(p db.Position) bool { return p.Seq >= lastOld.Seq })
	ends = append(ends, lastOld)
	return previous, ends, s.checkArchivesContinue(ctx, previous)
}

// checkArchivesContinue returns an error if no archive may be added, because the newest existing archive
// is missing from the storage or cannot be trusted. The argument previous is that archive, or zero if
// there is none yet.
func (s *Service) checkArchivesContinue(ctx context.Context, previous db.Archive) error {
	if previous.Last == 0 {
		return nil
	}
	if previous.Sealed(s.Signer.Verifier) {
		found, err := blob.Exists(ctx, s.Blobs.Audit, previous.Digest)
		if err != nil {
			return err
		}
		if !found {
			return errors.New(s.missingArchive(previous))
		}
		return nil
	}
	// The signature on the archive's database row is invalid: either the row is forged, or the signing
	// key was lost with the master key. In both cases it is safe to continue if no entry is missing.
	v, err := s.verifyArchives(ctx, previous)
	if err != nil {
		return err
	}
	if !v.OK {
		return fmt.Errorf("the archives are not intact (%s); run muster audit verify", v.Reason)
	}
	return nil
}

// missingArchive returns the message for an archive that the blob store lacks.
func (s *Service) missingArchive(a db.Archive) string {
	return fmt.Sprintf("the archive of entries %d to %d (%s) is not in %s; "+
		"restore it from a backup, and give musterd replicas the same storage", a.First, a.Last, a.Digest, s.Blobs.Audit)
}

// addArchive writes the archive a to the blob store, reads it back, and only then deletes its entries
// from the database. After a failure the blob is not removed, because another replica or a backup may
// refer to an identical blob.
func (s *Service) addArchive(ctx context.Context, previous, a db.Archive) error {
	content, err := s.encodeArchive(ctx, a)
	if err != nil {
		return err
	}
	a.Digest = image.DigestOf(content)
	if err := s.Blobs.Audit.Put(ctx, a.Digest, int64(len(content)), bytes.NewReader(content)); err != nil {
		return err
	}
	var excerpts []api.AuditEntry
	v, err := s.readArchive(ctx, a, previous.Hash, func(e api.AuditEntry) {
		if isAuditExcerpt(e) {
			excerpts = append(excerpts, e)
		}
	})
	if err != nil {
		return err
	}
	if !v.OK {
		return fmt.Errorf("the copy that was read back is not intact: %s", v.Reason)
	}
	if a.Seal, err = s.Signer.Seal(a.Last, a.Hash); err != nil {
		return err
	}
	return s.RecordAuditArchive(ctx, s.Now(), a, excerpts)
}

// encodeArchive returns the content of the archive a: its entries as JSON lines, followed by a signed
// checkpoint, all compressed with gzip.
func (s *Service) encodeArchive(ctx context.Context, a db.Archive) ([]byte, error) {
	var content bytes.Buffer
	w := gzip.NewWriter(&content)
	last := api.AuditEntry{Seq: a.First - 1}
	for last.Seq < a.Last {
		entries, err := s.AuditAfter(ctx, last.Seq, "", int(min(api.MaxPageSize, a.Last-last.Seq)))
		if err != nil {
			return nil, err
		}
		if len(entries) == 0 {
			break
		}
		for _, e := range entries {
			if err := audit.WriteLine(w, e); err != nil {
				return nil, err
			}
			last = e
		}
	}
	if last.Hash != a.Hash {
		return nil, errors.New("they changed after they were verified")
	}
	// The checkpoint has the last entry's time instead of the current time, so that every replica
	// produces the same content.
	signed, err := s.Signer.Sign(checkpoint.Checkpoint{Seq: a.Last, Hash: a.Hash, At: last.At})
	if err != nil {
		return nil, err
	}
	err = errors.Join(audit.WriteLine(w, api.AuditCheckpoint{Checkpoint: signed, PublicKey: s.Signer.PublicKey()}), w.Close())
	return content.Bytes(), err
}

// readArchive verifies an archive and calls visit for its entries. The caller may trust those entries
// only if the result's field OK is set. The argument previous is the hash of the entry before the archive,
// or "" to accept any hash. For a missing or damaged archive, OK is false and the error is nil. An error
// means that the storage failed.
func (s *Service) readArchive(ctx context.Context, a db.Archive, previous string, visit func(api.AuditEntry)) (api.AuditVerdict, error) {
	broken := func(reason string) (api.AuditVerdict, error) {
		return api.AuditVerdict{VerifiedTo: a.First - 1, Head: previous, BrokenAt: a.First, Reason: reason}, nil
	}
	damaged := func(cause any) (api.AuditVerdict, error) {
		return broken(fmt.Sprintf("the archive of entries %d to %d (%.80s) is damaged: %v; restore it from a backup", a.First, a.Last, a.Digest, cause))
	}
	stored, err := s.Blobs.Audit.Open(ctx, a.Digest)
	switch {
	case errors.Is(err, fs.ErrNotExist), api.IsCode(err, api.CodeInvalid):
		return broken(s.missingArchive(a))
	case err != nil:
		return api.AuditVerdict{}, err
	}
	defer stored.Close()
	start := previous // the hash that the archive's first entry follows
	v, err := readCompressed(stored, audit.Known{After: a.First - 1, Signed: true}, func(e api.AuditEntry) {
		if e.Seq == a.First {
			start = e.PrevHash
		}
		visit(e)
	})
	startMatches := previous == "" || start == previous
	endMatches := v.VerifiedTo == a.Last && v.Head == a.Hash
	switch {
	case errors.Is(err, blob.ErrUnavailable), err != nil && ctx.Err() != nil:
		return api.AuditVerdict{}, err
	case err != nil:
		return damaged(err)
	case !v.OK:
		return damaged(v.Reason)
	case !startMatches || !endMatches:
		return damaged("it belongs to another log")
	}
	return v.AuditVerdict, nil
}

// readCompressed is audit.ReadFile for content that is compressed with gzip.
func readCompressed(content io.Reader, known audit.Known, visit func(api.AuditEntry)) (audit.FileVerdict, error) {
	r, err := gzip.NewReader(content)
	if err != nil {
		return audit.FileVerdict{}, err
	}
	return audit.ReadFile(r, known, visit)
}

// verifyArchives verifies the hash chain through all archives, from entry 1 to the last entry of the
// given archive, which must be the newest.
func (s *Service) verifyArchives(ctx context.Context, newest db.Archive) (api.AuditVerdict, error) {
	v := api.AuditVerdict{OK: true}
	for v.OK && v.VerifiedTo < newest.Last {
		next, err := s.ArchivesAfter(ctx, v.VerifiedTo, 1)
		if err != nil {
			return v, err
		}
		// Each archive must begin where the previous archive ended, and the final archive must equal the
		// one that the caller passed as the newest.
		isContiguous := len(next) > 0 && next[0].First == v.VerifiedTo+1
		if !isContiguous || (next[0].Last >= newest.Last && next[0] != newest) {
			v.OK, v.BrokenAt = false, v.VerifiedTo+1
			v.Reason = fmt.Sprintf("entry %d is missing: it is neither in the database nor in an archive", v.BrokenAt)
			break
		}
		if v, err = s.readArchive(ctx, next[0], v.Head, func(api.AuditEntry) {}); err != nil {
			return v, err
		}
	}
	return v, nil
}

// verifyAudit verifies the hash chain of the whole audit log: the archives, and the entries that are still
// in the database.
func (s *Service) verifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	live, newest, err := s.WalkAudit(ctx, func(api.AuditEntry, bool) {})
	if err != nil {
		return live, err
	}
	archived, err := s.verifyArchives(ctx, newest)
	if err != nil {
		return archived, s.archiveProblem(err)
	}
	if !archived.OK {
		return archived, nil
	}
	if live.OK && newest.Last > 0 && !newest.Sealed(s.Signer.Verifier) {
		reason := fmt.Sprintf("entries up to %d are intact, but this control plane did not archive them; "+
			"that is expected only from musterd adopt-master-key until the next archive", newest.Last)
		return api.AuditVerdict{BrokenAt: newest.First, VerifiedTo: newest.First - 1, Reason: reason}, nil
	}
	return live, nil
}

// archiveProblem logs a failure of the S3 storage, and returns an API problem without its details.
// It returns any other error unchanged.
func (s *Service) archiveProblem(err error) error {
	if !errors.Is(err, blob.ErrUnavailable) {
		return err
	}
	s.Log.Warn("cannot read an audit archive", "error", err)
	return api.Problemf(api.CodeUnavailable, "cannot read the audit archives: %v; see the musterd log, then try again", blob.ErrUnavailable)
}

// auditWithArchives returns one page of the audit log, from an archive if the page's entries have left
// the database. A page never spans two archives, so it may be short or empty and still have a next page.
func (s *Service) auditWithArchives(ctx context.Context, f api.AuditFilter, q audit.Query) (api.Page[api.AuditEntry], error) {
	page := api.Page[api.AuditEntry]{}
	if f.NewestFirst {
		return page, api.Invalid("archived", "cannot be combined with newest_first")
	}
	f.After = cmp.Or(f.After, "0")
	after, err := db.DecodeAuditCursor(f.After)
	if err != nil {
		return page, err
	}
	// CodeGone means that the entries after the cursor have been archived.
	live, err := s.SearchAudit(ctx, q, f.Paging, false)
	if !api.IsCode(err, api.CodeGone) {
		return live.Page, err
	}
	next, err := s.ArchivesAfter(ctx, after, 1)
	if err != nil {
		return page, err
	}
	if len(next) == 0 {
		return page, nil
	}
	end := next[0].Last // the last entry that this page covers
	limit := cmp.Or(f.Limit, api.DefaultPageSize)
	v, err := s.readArchive(ctx, next[0], "", func(e api.AuditEntry) {
		if e.Seq > after && len(page.Items) < limit && q.Matches(e) {
			page.Items = append(page.Items, e)
			if len(page.Items) == limit {
				end = e.Seq
			}
		}
	})
	page.Next = api.AfterSeq(end).After
	if err != nil {
		return page, s.archiveProblem(err)
	}
	if !v.OK {
		return page, api.Problemf(api.CodeGone, "cannot read archived audit entries: %s", v.Reason)
	}
	return page, nil
}

// actionArchiveAudit is the audit action that records a new archive.
const actionArchiveAudit = "archive_audit"

// isAuditExcerpt reports whether the database must keep a copy of the entry e, called an excerpt, when e is
// archived. Queries that use db.SelectWithExcerpts see no other archived entries, so the result must be
// true for every entry that such a query needs.
func isAuditExcerpt(e api.AuditEntry) bool {
	switch subjectType, _, _ := strings.Cut(e.Subject, "/"); {
	case e.Seq == 1: // the planner derives its random seed from the first entry
		return true
	case subjectType == "registration":
		return lifecycle.MayExtend(e) // the entry can be part of the registration's history
	case subjectType == "node", subjectType == "disk": // a repeated expunge request looks up the first request's entry
		return e.Action == string(lifecycle.Expunge) || e.Action == string(lifecycle.ExpungeDisk)
	}
	return e.Subject == "store" && e.Action == "backup" // for LastBackup
}

// RecordAuditArchive records an archive in the database, and deletes the audit entries that it holds.
// Copies of the entries in excerpts are kept, because queries still need them. The caller must have read
// the archive back and verified it. See also db.Tx.AddArchive.
func (s *Service) RecordAuditArchive(ctx context.Context, now time.Time, a db.Archive, excerpts []api.AuditEntry) error {
	return s.Write(ctx, "recording an audit archive", now, api.SystemCaller, func(t *store.Tx) error {
		if err := t.AddArchive(a, excerpts); err != nil {
			return err
		}
		_, err := t.Audit(actionArchiveAudit, "store", db.Detail{"first": a.First, "last": a.Last, "digest": a.Digest})
		return err
	})
}
