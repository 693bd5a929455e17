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

// SearchAudit returns one page of the unarchived audit entries that match q. If ctx limits the caller
// to some nodes (see Limit), it returns only entries that the caller may see. Indexes serve the
// filters by subject, actor, people and period; the other filters are applied to each entry. After
// examining MaxAuditScan entries, it returns what it has found and a cursor to continue from.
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
	// Each source is a query of its own. Without a snapshot, an entry that commits between two of the
	// queries could be skipped.
	if len(sources) > 1 {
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
	if err != nil {
		return page, err
	}
	if p.After == "" {
		return page, nil
	}

	// Fail if archiving has removed the entries at the cursor.
	after, err := DecodeAuditCursor(p.After)
	if err != nil {
		return page, err
	}
	if newestFirst { // when reading backward, the cursor's own entry must not be archived either
		after = max(after, 1) - 1
	}
	return page, d.CheckNotArchived(ctx, after)
}

// An auditSource is an SQL condition that one index can serve. The audit entries that it selects are
// the candidates, which a search then compares with its other filters.
type auditSource struct {
	condition string // empty for all entries
	args      []any
	first     int64 // the lowest sequence number that the caller may see
}

// auditSources returns the SQL conditions with which the search q reads the audit log. Each condition can
// be answered from one database index. Together they select every entry that may match q, and the caller
// then applies q's other filters. No entry meets two of the conditions, so none is read twice.
func (d *DB) auditSources(ctx context.Context, q audit.Query) (all []auditSource, _ error) {
	switch {
	case len(q.Subjects) > 0:
		for _, subject := range q.Subjects {
			// An operator who is limited to some nodes may see only the later entries about a subject, or none.
			first, err := d.FirstVisible(ctx, subject)
			if err != nil {
				return nil, err
			}
			if first != neverVisible {
				all = append(all, auditSource{"subject = $1", []any{subject}, first})
			}
		}
		return all, nil
	case q.Actor != "":
		// Select what the actor did, and what others did at the actor's request. The test for an empty
		// requested_by looks redundant, but lets the database use the partial index audit_by_requester.
		return []auditSource{
			{condition: "actor = $1", args: []any{q.Actor}},
			{condition: "requested_by <> '' AND requested_by = $1", args: []any{q.Actor}},
		}, nil
	case q.People:
		// The condition must have the same text as that of the partial index audit_of_people.
		return []auditSource{{condition: "substr(actor, 1, 9) = 'operator:'"}}, nil
	}
	return []auditSource{{}}, nil // no index helps, so read the whole log
}

// An auditSearch is the state of one call of SearchAudit, with its read transaction.
type auditSearch struct {
	*ReadTx
	query      audit.Query
	sources    []auditSource
	within     *Limit // the nodes that the caller may see; nil if the caller may see all that the sources select
	list       *List
	first, end int64 // the sequence numbers to examine; end is exclusive, and 0 means unbounded
}

// run returns up to limit matching entries. startCursor is the cursor at which to start.
func (s auditSearch) run(startCursor string, limit int) (page AuditPage, err error) {
	// Turn the period into a range of sequence numbers, widened because times can be out of order.
	if s.first, err = s.seqAt(s.query.Since, -auditDisorder); err != nil {
		return page, err
	}
	if s.end, err = s.seqAt(s.query.Until, auditDisorder); err != nil {
		return page, err
	}
	if s.within == nil {
		return s.scan(startCursor, limit)
	}
	end, more, err := s.narrow(startCursor)
	if err != nil {
		return page, err
	}
	page, err = s.scan(startCursor, limit)
	if page.Next == "" { // the narrowed range is exhausted, so the next page starts at its end
		page.End = api.AfterSeq(end).After
		if more {
			page.Next = page.End
		}
	}
	return page, err
}

// narrow restricts s.first and s.end to the MaxAuditScan entries that follow the given cursor. That
// bounds the work for a caller who is limited to some nodes: the SQL query itself skips the entries
// about other nodes, so the method scan cannot count them. narrow returns the sequence number at which
// the range ends, in the direction of the search, and whether more entries lie beyond it.
func (s *auditSearch) narrow(after string) (last int64, more bool, err error) {
	archive, err := FindNewestArchive(s)
	if err != nil {
		return 0, false, err
	}
	var head, cursor int64
	if _, err := s.Get(HeadSeqQuery, nil, &head); err != nil {
		return 0, false, err
	}
	if after != "" {
		if cursor, err = DecodeAuditCursor(after); err != nil {
			return 0, false, err
		}
	}
	s.first = max(s.first, archive.Last+1)
	s.end = cmp.Or(s.end, head+1)
	if s.list.Descending {
		s.end = min(s.end, cmp.Or(cursor, s.end))
		more = s.end-s.first > MaxAuditScan
		s.first = max(s.first, s.end-MaxAuditScan)
		return s.first, more, nil
	}
	s.first = max(s.first, min(cursor, head)+1)
	more = s.end-s.first > MaxAuditScan
	s.end = min(s.end, s.first+MaxAuditScan)
	return max(cursor, s.end-1), more, nil
}

// scan reads entries from s.sources in batches, starting at the given cursor, until it has limit
// matches or has examined MaxAuditScan entries. The first batch is only about as large as limit,
// because often every entry matches.
func (s auditSearch) scan(after string, limit int) (page AuditPage, _ error) {
	page.Items, page.End = []api.AuditEntry{}, after
	batch := min(limit+1, api.MaxPageSize)
	for scanned := 0; scanned < MaxAuditScan; {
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
		if len(page.Items) == api.MaxPageSize {
			break // the page is full, and finding out whether another match follows would take a whole batch
		}
		scanned += batch
		batch = api.MaxPageSize
	}
	page.Next = page.End
	return page, nil
}

// candidates merges the next entries of all sources in the order of the search, and returns at most
// p.Limit of them.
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
		entries = append(entries, page.Items...)
		more = more || page.Next != ""
	}
	slices.SortFunc(entries, func(a, b api.AuditEntry) int { return cmp.Compare(a.Seq, b.Seq) })
	if s.list.Descending {
		slices.Reverse(entries)
	}
	return entries[:min(len(entries), p.Limit)], more || len(entries) > p.Limit, nil
}

// seqAt returns the sequence number at which the audit log reaches the time t plus margin, or 0 if t
// is zero. It uses a binary search, because an index on the time would slow every write.
func (s auditSearch) seqAt(t time.Time, margin time.Duration) (int64, error) {
	if t.IsZero() {
		return 0, nil
	}
	var head int64
	if _, err := s.Get(HeadSeqQuery, nil, &head); err != nil {
		return 0, err
	}
	low, high := int64(1), head+1
	for low < high {
		var at int64
		middle := low + (high-low)/2
		if _, err := s.Get(auditTimeQuery, []any{middle}, &at); err != nil {
			return 0, err
		}
		if FromMicros(at).Before(t.Add(margin)) {
			low = middle + 1
		} else {
			high = middle
		}
	}
	return low, nil
}
