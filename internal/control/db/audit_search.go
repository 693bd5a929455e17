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
	auditList       = DefineList(&List{Name: "audit/list", Select: selectAudit, Key: []Key{IntKey("seq")}})
	newestAuditList = DefineList(&List{Name: "audit/newest", Select: selectAudit, Key: []Key{IntKey("seq")}, Descending: true})
	auditTimeQuery  = Define("audit/time", `SELECT at FROM audit WHERE seq >= $1 ORDER BY seq LIMIT 1`)
)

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

// SearchAudit returns one page of the audit entries that are within the limit of ctx and not archived.
// Indexes find those of a subject, an actor, people and a period. Among them, it gives up after
// MaxAuditScan, with a cursor to continue from.
func (d *DB) SearchAudit(ctx context.Context, q audit.Query, p api.Paging, newestFirst bool) (AuditPage, error) {
	limit, err := PageSize(p)
	if err != nil {
		return AuditPage{}, err
	}
	sources, err := d.auditSources(ctx, q)
	if err != nil {
		return AuditPage{}, err
	}
	read := d.Read
	if len(sources) > 1 { // an entry that commits between two of the queries could be skipped
		read = d.Snapshot
	}
	page, err := Load(ctx, read, "listing the audit log", func(r *ReadTx) (AuditPage, error) {
		s := auditSearch{ReadTx: r, query: q, sources: sources, list: auditList}
		if newestFirst {
			s.list = newestAuditList
		}
		if len(q.Subjects) == 0 {
			s.within = LimitOf(ctx)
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

// An auditSource selects candidates for a query from one index.
type auditSource struct {
	condition string // empty for all entries
	args      []any
	first     int64
}

// auditSources returns the best sources for a query. No entry is in two of them.
func (d *DB) auditSources(ctx context.Context, q audit.Query) (all []auditSource, _ error) {
	switch {
	case len(q.Subjects) > 0:
		for _, subject := range q.Subjects {
			if first, err := d.FirstVisible(ctx, subject); err != nil {
				return nil, err
			} else if first != neverVisible {
				all = append(all, auditSource{"subject = $1", []any{subject}, first})
			}
		}
		return all, nil
	case q.Actor != "":
		return []auditSource{
			{condition: "actor = $1", args: []any{q.Actor}},
			{condition: "requested_by <> '' AND requested_by = $1", args: []any{q.Actor}},
		}, nil
	case q.People:
		return []auditSource{{condition: "substr(actor, 1, 9) = 'operator:'"}}, nil // as in the index audit_of_people
	}
	return []auditSource{{}}, nil
}

type auditSearch struct {
	*ReadTx
	query      audit.Query
	sources    []auditSource
	within     *Limit // set if the sources have entries outside it
	list       *List
	first, end int64 // the entries to examine; end is exclusive, and 0 is no bound
}

func (s auditSearch) run(after string, limit int) (page AuditPage, err error) {
	if s.first, err = s.seqAt(s.query.Since, -auditDisorder); err != nil {
		return page, err
	}
	if s.end, err = s.seqAt(s.query.Until, auditDisorder); err != nil {
		return page, err
	}
	if s.within == nil {
		return s.scan(after, limit)
	}
	end, more, err := s.narrow(after)
	if err != nil {
		return page, err
	}
	if page, err = s.scan(after, limit); page.Next == "" {
		if page.End = api.AfterSeq(end).After; more {
			page.Next = page.End
		}
	}
	return page, err
}

// narrow keeps the search to the MaxAuditScan entries that follow a cursor, because scan cannot count those
// that SQL skips for a limit. It returns the last of them, and whether the search goes on there.
func (s *auditSearch) narrow(after string) (last int64, more bool, err error) {
	archive, err := FindNewestArchive(s)
	if err != nil {
		return 0, false, err
	}
	var head, cursor int64
	if _, err = s.Get(HeadSeqQuery, nil, &head); err == nil && after != "" {
		cursor, err = DecodeAuditCursor(after)
	}
	s.first, s.end = max(s.first, archive.Last+1), cmp.Or(s.end, head+1)
	if s.list.Descending {
		s.end = min(s.end, cmp.Or(cursor, s.end))
		more, s.first = s.end-s.first > MaxAuditScan, max(s.first, s.end-MaxAuditScan)
		return s.first, more, err
	}
	s.first = max(s.first, min(cursor, head)+1)
	more, s.end = s.end-s.first > MaxAuditScan, min(s.end, s.first+MaxAuditScan)
	return max(cursor, s.end-1), more, err
}

func (s auditSearch) scan(after string, limit int) (page AuditPage, _ error) {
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

// candidates returns the next entries of the sources.
func (s auditSearch) candidates(p api.Paging) (entries []api.AuditEntry, more bool, _ error) {
	for _, source := range s.sources {
		q, first := s.list.Page(p), max(s.first, source.first)
		q.WhereIf(first > 0, "seq >= $1", first)
		q.WhereIf(s.end > 0, "seq < $1", s.end)
		q.WhereIf(source.condition != "", source.condition, source.args...)
		if s.within != nil {
			q.Where(auditWithin, s.within.encoded)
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
