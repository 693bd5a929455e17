package db

import (
	"cmp"
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
)

var (
	auditList       = DefineList(&List{Name: "audit/list", Select: selectAudit, Key: []Key{IntKey("seq")}, Within: auditWithin})
	newestAuditList = DefineList(&List{Name: "audit/newest", Select: selectAudit, Key: []Key{IntKey("seq")}, Descending: true, Within: auditWithin})
	auditTimeQuery  = Define("audit/time", `SELECT at FROM audit WHERE seq >= $1 ORDER BY seq LIMIT 1`)
)

// auditWithin selects the entries about some nodes, and about their machines, disks and placements.
const auditWithin = `subject IN (
 SELECT 'node/' || node_id FROM nodes WHERE node_id IN ` + LimitedNodes + `
 UNION ALL SELECT 'registration/' || server_uuid FROM nodes WHERE node_id IN ` + LimitedNodes + `
 UNION ALL SELECT 'power/' || server_uuid FROM nodes WHERE node_id IN ` + LimitedNodes + `
 UNION ALL SELECT 'disk/' || disk_id FROM disks WHERE node_id IN ` + LimitedNodes + `
 UNION ALL SELECT 'placement/' || placement_id FROM placements WHERE node_id IN ` + LimitedNodes + `)`

const (
	// MaxAuditScan is about the number of entries that one search examines.
	MaxAuditScan = 10_000
	// auditDisorder is how far the times of neighboring entries can be out of order, because replicas'
	// clocks differ and a write can wait for its turn.
	auditDisorder = 2 * time.Minute
)

// An AuditPage is the result of a search.
type AuditPage struct {
	api.Page[api.AuditEntry]
	End string // the cursor that follows the last entry that was examined
}

// Audit returns one page of the audit entries that are not archived, by their exact subject, actor and
// kind.
func (d *DB) Audit(ctx context.Context, f api.AuditFilter) (api.Page[api.AuditEntry], error) {
	q := audit.Query{Actor: f.Actor, Kind: f.Kind}
	if f.Subject != "" {
		q.Subjects = []string{f.Subject}
	}
	found, err := d.SearchAudit(ctx, q, f.Paging, f.NewestFirst)
	return found.Page, err
}

// SearchAudit returns one page of the audit entries that are not archived. Indexes find those of a
// subject, an actor, people and a period. Among them, it gives up after MaxAuditScan, with a cursor
// to continue from.
func (d *DB) SearchAudit(ctx context.Context, q audit.Query, p api.Paging, newestFirst bool) (AuditPage, error) {
	limit, err := PageSize(p)
	if err != nil {
		return AuditPage{}, err
	}
	read := d.Read
	if len(q.Subjects) > 1 { // an entry that commits between two of the queries could be skipped
		read = d.Snapshot
	}
	page, err := Load(ctx, read, "listing the audit log", func(r *ReadTx) (AuditPage, error) {
		s := auditSearch{ReadTx: r, query: q, list: auditList}
		if newestFirst {
			s.list = newestAuditList
		}
		return s.run(p.After, limit)
	})
	if err != nil || p.After == "" {
		return page, err
	}
	after, err := DecodeAuditCursor(p.After)
	if newestFirst { // the cursor's own entry must still be there
		after = max(after, 1) - 1
	}
	if err == nil {
		err = d.CheckNotArchived(ctx, after)
	}
	return page, err
}

type auditSearch struct {
	*ReadTx
	query      audit.Query
	list       *List
	first, end int64 // the entries that can be in the query's period; end is exclusive, and 0 is no bound
}

func (s auditSearch) run(after string, limit int) (page AuditPage, err error) {
	if s.first, err = s.seqAt(s.query.Since, -auditDisorder); err != nil {
		return page, err
	}
	if s.end, err = s.seqAt(s.query.Until, auditDisorder); err != nil {
		return page, err
	}
	page.Items, page.End = []api.AuditEntry{}, after
	for scanned, batch := 0, limit+1; scanned < MaxAuditScan; scanned, batch = scanned+batch, api.MaxPageSize {
		batch = min(batch, api.MaxPageSize)
		entries, more, err := s.candidates(api.Paging{After: page.End, Limit: batch})
		if err != nil {
			return page, err
		}
		for _, e := range entries {
			if s.query.Matches(e) {
				if len(page.Items) == limit {
					page.Next = api.AfterSeq(page.Items[limit-1].Seq).After
					return page, nil
				}
				page.Items = append(page.Items, e)
			}
			page.End = api.AfterSeq(e.Seq).After
		}
		if !more {
			return page, nil
		}
		if len(page.Items) == api.MaxPageSize { // looking ahead would read a whole batch for one entry
			break
		}
	}
	page.Next = page.End
	return page, nil
}

// candidates returns the next entries of the best index for the query.
func (s auditSearch) candidates(p api.Paging) (entries []api.AuditEntry, more bool, _ error) {
	subjects := s.query.Subjects
	if len(subjects) == 0 {
		subjects = []string{""}
	}
	for _, subject := range subjects {
		q := s.list.Page(p)
		q.WhereIf(s.first > 0, "seq >= $1", s.first)
		q.WhereIf(s.end > 0, "seq < $1", s.end)
		switch {
		case subject != "":
			q.Equal("subject", subject)
		case s.query.Actor != "":
			q.Equal("actor", s.query.Actor)
		case s.query.People:
			q.Where("substr(actor, 1, 9) = 'operator:'") // as in the index audit_of_people
		}
		page, err := ReadPage(s.ReadTx, q, ScanAuditEntry)
		if err != nil {
			return nil, false, err
		}
		entries, more = append(entries, page.Items...), more || page.Next != ""
	}
	if slices.SortFunc(entries, func(a, b api.AuditEntry) int { return cmp.Compare(a.Seq, b.Seq) }); s.list.Descending {
		slices.Reverse(entries)
	}
	return entries[:min(len(entries), p.Limit)], more || len(entries) > p.Limit, nil
}

// seqAt returns where the log reaches the time t plus margin, or 0 if t is zero. It bisects the
// sequence, which saves every write an index on the time.
func (s auditSearch) seqAt(t time.Time, margin time.Duration) (int64, error) {
	if t.IsZero() {
		return 0, nil
	}
	var head int64
	_, err := s.Get(HeadSeqQuery, nil, &head)
	low, high := int64(1), head+1
	for low < high && err == nil {
		var at int64
		middle := low + (high-low)/2
		if _, err = s.Get(auditTimeQuery, []any{middle}, &at); FromMicros(at).Before(t.Add(margin)) {
			low = middle + 1
		} else {
			high = middle
		}
	}
	return low, err
}
