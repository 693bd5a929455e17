package db

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
)

var (
	// LastAuditEntryQuery selects the newest entry with a subject ($1) and an action ($2). It finds an
	// archived entry only if a copy was kept in audit_excerpts.
	LastAuditEntryQuery = Define("audit/last-of-kind", `
SELECT at, actor, detail FROM (`+SelectWithExcerpts(`subject = $1 AND action = $2`)+`) given ORDER BY seq DESC LIMIT 1`)
	HeadSeqQuery = Define("audit/head", `SELECT seq FROM audit_head WHERE id = 1`)
	getHeadQuery = Define("audit/get-head", `SELECT seq, hash, waiting, refusals FROM audit_head WHERE id = 1`)
	setHeadQuery = Define("audit/set-head", `UPDATE audit_head SET seq = $1, hash = $2, waiting = $3, refusals = $4 WHERE id = 1 AND seq = $5`)

	addAuditEntriesQuery = DefineBatch("audit/add", func(n int) string {
		return `
INSERT INTO audit (` + auditColumns + `, requested_by) VALUES ` + ValuesList(n, entryColumns+1)
	})

	auditAfterQuery = Define("audit/after", `
SELECT seq, at, actor, action, subject, detail, prev_hash, hash FROM audit
WHERE seq > $1 ORDER BY seq LIMIT $2`)

	auditBySubjectQuery = Define("audit/subject", `
SELECT seq, at, actor, action, subject, detail, prev_hash, hash FROM audit
WHERE seq > $1 AND subject = $2 ORDER BY seq LIMIT $3`)
)

// auditHead is a transaction's copy of the single row of the table audit_head, which holds the
// sequence number and hash of the newest audit entry. The row is read only when first needed, so a
// transaction that appends no entry does not depend on it. The row also stores the number of
// unapproved machines: counting them would need a table scan, and every change reads and writes this
// row anyway.
type auditHead struct {
	loaded     bool
	initialSeq int64 // the value of seq when the row was read
	seq        int64
	hash       string
	waiting    int   // number of unapproved machines
	refusals   int64 // number of entries for refused requests at the end of the log
}

// save stores the new head of the audit log's hash chain. It fails with errLostRace if another writer
// has appended an entry since the head was read.
func (h auditHead) save(ctx context.Context, c *writeConn) error {
	if h.seq == h.initialSeq {
		return nil
	}
	n, err := c.exec(ctx, setHeadQuery, h.seq, h.hash, h.waiting, h.refusals, h.initialSeq)
	if err != nil {
		return err
	}
	if n != 1 {
		return c.recordError(errLostRace)
	}
	return nil
}

// Detail holds an audit entry's data besides actor, action and subject. Its JSON
// encoding has sorted keys.
type Detail map[string]any

// entryColumns is the number of columns in auditColumns.
const entryColumns = 8

// Audit appends an audit entry and returns its sequence number. The audit log doubles as the feed of
// changes, so that number is also the change's position in the feed. d must not contain secrets.
func (t *Tx) Audit(action, subject string, d Detail) (int64, error) {
	e, row, err := t.NextAuditEntry(action, subject, d)
	if err != nil {
		return 0, err
	}
	return e.Seq, t.WriteAuditRows(row)
}

// NextAuditEntry builds the next entry of the audit log's hash chain. It also returns the entry's
// column values, which the caller must insert with WriteAuditRows.
func (t *Tx) NextAuditEntry(action, subject string, d Detail) (e api.AuditEntry, row []any, err error) {
	actor, cause := t.Caller.String(), t.Cause
	if cause.By == actor {
		cause.By = ""
	}
	if t.Caller.Source != "" || cause != (api.Cause{}) {
		// Add the caller's address, and who asked for the work and why, to a copy of d. Values that d
		// already has are kept.
		extended := Detail{}
		maps.Copy(extended, d)
		setDefault := func(key, value string) {
			isUnset := extended[key] == nil || extended[key] == ""
			if isUnset && value != "" {
				extended[key] = value
			}
		}
		setDefault("source", t.Caller.Source)
		setDefault("requested_by", cause.By)
		setDefault("reason", cause.Reason)
		setDefault("rollout_id", cause.Rollout)
		d = extended
	}
	return t.nextEntry(actor, action, subject, d)
}

// ActFor attributes the audit entries that follow to c, which says who asked for the work and why. It
// does so by setting the transaction's Cause, until the caller calls restore.
func (t *Tx) ActFor(c api.Cause) (restore func()) {
	outer := t.Cause
	t.Cause = c
	return func() { t.Cause = outer }
}

var causeQuery = Define("audit/cause", selectAudit+` WHERE subject = $1 AND action = $2 AND detail LIKE $3 ORDER BY seq DESC LIMIT 1`)

// FindCause returns who made a request and why, so that work done later can be attributed to the
// request. It reads the newest audit entry with this subject and action whose detail contains pattern,
// in the syntax of LIKE. The cause is zero if there is no such entry, or it has been archived.
func FindCause(from Querier, subject, action, pattern string) (api.Cause, error) {
	found, err := Collect(from, causeQuery, []any{subject, action, "%" + pattern + "%"}, ScanAuditEntry)
	if err != nil {
		return api.Cause{}, err
	}
	if len(found) == 0 {
		return api.Cause{}, nil
	}
	return audit.CauseOf(found[0]), nil
}

// Each subject has a subquery of its own, so that the database reads no more than the entries that it returns.
var latestEntriesQuery = DefineBatch("audit/latest", func(n int) string {
	subqueries := make([]string, n)
	for i := range n {
		subqueries[i] = fmt.Sprintf(`SELECT * FROM (%s WHERE subject = $%d ORDER BY seq DESC LIMIT 100) AS latest`, selectAudit, i+1)
	}
	return strings.Join(subqueries, " UNION ALL ") + ` ORDER BY seq DESC`
})

// FindLatestEntries returns the last 100 audit entries of each subject, newest first, by subject.
func (t *Tx) FindLatestEntries(subjects []string) (map[string][]api.AuditEntry, error) {
	var keys []any
	for _, subject := range slices.Compact(slices.Sorted(slices.Values(subjects))) {
		keys = append(keys, subject)
	}
	all := map[string][]api.AuditEntry{}
	return all, t.EachBatch(latestEntriesQuery, keys, func(scan Scan) error {
		e, err := ScanAuditEntry(scan)
		all[e.Subject] = append(all[e.Subject], e)
		return err
	})
}

// nextEntry builds the next audit entry and advances the transaction's head of the hash chain. row
// holds the values that the caller must pass to WriteAuditRows.
func (t *Tx) nextEntry(actor, action, subject string, d Detail) (e api.AuditEntry, row []any, err error) {
	if err := t.readHead(); err != nil {
		return e, nil, err
	}
	raw, err := json.Marshal(d)
	if err != nil {
		return e, nil, err
	}
	e = api.AuditEntry{
		Seq: t.auditHead.seq + 1, At: t.Now, Actor: actor, Action: action, Subject: subject,
		Detail: raw, PrevHash: t.auditHead.hash,
	}
	e.Hash = audit.Hash(e)
	t.auditHead.seq, t.auditHead.hash = e.Seq, e.Hash
	if api.IsRefusalSubject(subject) {
		t.auditHead.refusals++
	} else {
		t.auditHead.refusals = 0
	}
	t.audited = append(t.audited, e)
	return e, append(auditRow(e), requesterOf(e)), nil
}

// requesterOf returns the operator or key that requested the action in e, if a different actor carried
// the action out. Otherwise it returns "".
func requesterOf(e api.AuditEntry) string {
	if bytes.Contains(e.Detail, []byte(`"requested_by"`)) { // most entries need no decoding
		if by := audit.CauseOf(e).By; by != e.Actor {
			return by
		}
	}
	return ""
}

func auditRow(e api.AuditEntry) []any {
	return []any{e.Seq, e.At, e.Actor, e.Action, e.Subject, string(e.Detail), e.PrevHash, e.Hash}
}

// Audited returns the audit entries that the transaction has appended.
func (t *Tx) Audited() []api.AuditEntry { return t.audited }

// WriteAuditRows inserts the concatenated rows that NextAuditEntry returned.
func (t *Tx) WriteAuditRows(rows []any) error {
	_, err := t.ExecBatch(addAuditEntriesQuery, entryColumns+1, rows)
	return err
}

// WaitingMachines returns the number of unapproved machines, which is stored
// with the head of the audit chain.
func (t *Tx) WaitingMachines() (int, error) {
	err := t.readHead()
	return t.auditHead.waiting, err
}

// WaitingMachines returns the number of unapproved machines.
func (r *ReadTx) WaitingMachines() (int, error) {
	var h auditHead
	_, err := r.Get(getHeadQuery, nil, &h.seq, &h.hash, &h.waiting, &h.refusals)
	return h.waiting, err
}

// AddWaitingMachines adjusts the number of unapproved machines. The transaction must already have
// appended an audit entry, because the number is loaded and saved with the head of the audit log.
func (t *Tx) AddWaitingMachines(delta int) { t.auditHead.waiting += delta }

// readHead loads the head of the audit chain, unless this database transaction has already done so.
// It fails if the database has lost entries that this process has already seen, as after a restore.
func (t *Tx) readHead() error {
	if t.auditHead.loaded {
		return nil
	}
	h := auditHead{loaded: true}
	found, err := t.Get(getHeadQuery, nil, &h.seq, &h.hash, &h.waiting, &h.refusals)
	if err != nil {
		return err
	}
	if !found {
		return fmt.Errorf("the audit head row is missing")
	}
	if err := t.conn.db.history.check(t, Position{h.seq, h.hash}, t.conn.seen); err != nil {
		return t.conn.recordError(err)
	}
	h.initialSeq = h.seq
	t.auditHead = h
	return nil
}

const selectAudit = `SELECT seq, at, actor, action, subject, detail, prev_hash, hash FROM audit`

// HasAuditSubject reports whether any unarchived audit entry has this subject. If ctx restricts the
// caller to certain nodes (see Limit), it returns false for a subject that the caller may not see.
func (d *DB) HasAuditSubject(ctx context.Context, subject string) (bool, error) {
	first, err := d.FirstVisible(ctx, subject)
	if err != nil {
		return false, err
	}
	if first == neverVisible {
		return false, nil
	}
	return d.hasAuditEntry(ctx, "subject", subject)
}

// HasAuditActor reports whether any unarchived audit entry has this actor. It searches all entries,
// even if ctx restricts the caller to certain nodes (see Limit).
func (d *DB) HasAuditActor(ctx context.Context, actor string) (bool, error) {
	return d.hasAuditEntry(ctx, "actor", actor)
}

func (d *DB) hasAuditEntry(ctx context.Context, column, value string) (bool, error) {
	if value == "" {
		return false, nil
	}
	q := auditList.Page(api.Paging{Limit: 1})
	q.Equal(column, value)
	page, err := QueryPage(ctx, d, "searching the audit log", q, ScanAuditEntry)
	return len(page.Items) > 0, err
}

// DecodeAuditCursor returns the sequence number in a cursor of the audit log.
func DecodeAuditCursor(cursor string) (int64, error) {
	key, err := DecodeCursor(auditList.Name, auditList.Key, cursor)
	if err != nil {
		return 0, err
	}
	return key[0].(int64), nil
}

// AuditAfter returns the audit entries after the given sequence number, oldest first, and no more than
// the given limit. An empty subject matches all entries. It skips archived entries; see CheckNotArchived.
func (d *DB) AuditAfter(ctx context.Context, seq int64, subject string, limit int) ([]api.AuditEntry, error) {
	q, args := auditAfterQuery, []any{seq, limit}
	if subject != "" {
		q, args = auditBySubjectQuery, []any{seq, subject, limit}
	}
	return Load(ctx, d.Read, "reading the audit log", func(r *ReadTx) ([]api.AuditEntry, error) {
		return Collect(r, q, args, ScanAuditEntry)
	})
}

// ScanAuditEntry reads one row of the audit table.
func ScanAuditEntry(scan Scan) (e api.AuditEntry, err error) {
	err = scan(&e.Seq, &e.At, &e.Actor, &e.Action, &e.Subject, (*[]byte)(&e.Detail), &e.PrevHash, &e.Hash)
	return e, err
}

// VerifyAudit checks the hash chain of the audit entries in the database, and reports the first entry
// that was altered. It starts from the hash of the last archived entry, and does not check the archives.
func (d *DB) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	v, _, err := d.WalkAudit(ctx, func(api.AuditEntry, bool) {})
	return v, err
}

// WalkAudit is like VerifyAudit, but calls visit for each valid entry. visit's second argument is
// true for the oldest entry. WalkAudit also returns the newest archive, which ends just before that
// entry. If more entries are archived during the walk, the walk starts over from the new oldest entry.
func (d *DB) WalkAudit(ctx context.Context, visit func(e api.AuditEntry, first bool)) (v api.AuditVerdict, newest Archive, err error) {
	// Start below every possible sequence number, so that the walk also finds a forged row whose number
	// is lower than that of the first genuine entry.
	const start = int64(math.MinInt64)
	for after := start; ; {
		part, err := Load(ctx, d.Snapshot, "verifying the audit log", func(r *ReadTx) (auditPart, error) {
			return readAuditPart(r, after)
		})
		if err != nil {
			return v, newest, err
		}
		if after == start {
			newest = part.archive
			v = api.AuditVerdict{OK: true, VerifiedTo: newest.Last, Head: newest.Hash, ArchivedTo: newest.Last}
		} else if part.archive.Last != newest.Last { // entries were archived since the walk began
			after = start
			continue
		}
		if !part.hasHead {
			v.OK, v.BrokenAt, v.Reason = false, 1, "the audit head row is missing"
			return v, newest, nil
		}
		for _, e := range part.entries {
			audit.VerifyNext(&v, e)
			if !v.OK {
				return v, newest, nil
			}
			visit(e, e.Seq == newest.Last+1)
		}
		if len(part.entries) == auditPartSize {
			after = v.VerifiedTo
			continue
		}
		// All entries have been read. The last must match the stored head, which exposes deleted entries
		// at the end of the log.
		if v.VerifiedTo != part.head.seq || v.Head != part.head.hash {
			v.OK, v.BrokenAt = false, v.VerifiedTo+1
			v.Reason = fmt.Sprintf("the audit log's hash chain ends at entry %d, but %d were written", v.VerifiedTo, part.head.seq)
		}
		return v, newest, nil
	}
}

// An auditPart holds consecutive audit entries, with the newest archive and the head of the log from
// the same snapshot. The log is verified in parts, because reading all of it at once would occupy a
// connection for minutes.
type auditPart struct {
	entries []api.AuditEntry
	archive Archive
	head    auditHead
	hasHead bool
}

const auditPartSize = 1000

func readAuditPart(r *ReadTx, after int64) (p auditPart, err error) {
	if p.archive, err = FindNewestArchive(r); err != nil {
		return p, err
	}
	if p.hasHead, err = r.Get(getHeadQuery, nil, &p.head.seq, &p.head.hash, &p.head.waiting, &p.head.refusals); err != nil {
		return p, err
	}
	p.entries, err = Collect(r, auditAfterQuery, []any{after, auditPartSize}, ScanAuditEntry)
	return p, err
}

// Head returns the sequence number of the last audit entry. See also ChangeHead.
func (d *DB) Head(ctx context.Context) (int64, error) {
	var seq int64
	err := d.Read(ctx, "reading the change feed position", func(r *ReadTx) error {
		_, err := r.Get(HeadSeqQuery, nil, &seq)
		return err
	})
	return seq, err
}
