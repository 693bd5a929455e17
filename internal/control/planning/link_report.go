package planning

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"time"
	"unsafe"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/ratelimit"
)

var (
	getReportQuery = db.Define("reports/get", `
SELECT generation, finished_at, reported_at, digest, document FROM node_reports WHERE node_id = $1 AND slot = $2`)
	getOutlineQuery = db.Define("reports/get-outline", `
SELECT generation, finished_at, reported_at, digest, `+selectOutline+` FROM node_reports WHERE node_id = $1 AND slot = $2`)
)

// NewestReportSlot selects, in the table node_reports, an agent's latest report on applying a declaration.
const NewestReportSlot = "newest"

// Limits for detecting reordered apply reports. A report older than the stored one was
// either delayed in transit or made after the machine's clock was set back. It counts
// as delayed only if it is less than maxLateReportAge older than the stored report, and arrives
// within LateReportWindow of it. Otherwise it is accepted.
const (
	maxLateReportAge = time.Hour
	LateReportWindow = 2 * time.Minute
)

// ReadOnlyBytes returns a document's bytes for decoding, without copying what may be several
// megabytes. They must not be modified.
func ReadOnlyBytes(document string) []byte {
	return unsafe.Slice(unsafe.StringData(document), len(document))
}

// A StoredReport is a row of node_reports: an agent's report on applying a declaration.
type StoredReport struct {
	Found      bool      // false if there is no such row
	generation int64     // of the declaration that was applied
	finished   time.Time // by the node's clock
	ReportedAt time.Time
	Digest     []byte
	Report     resource.Report
}

// FindReportOutline returns a node's newest report for a caller that needs only its outcomes. The lines
// lack their differences, and in a very large report also their reasons.
func FindReportOutline(from db.Querier, nodeID string) (StoredReport, error) {
	return queryReport(from, getOutlineQuery, nodeID, NewestReportSlot, func(document []byte, r *resource.Report) error {
		return decodeOutline(document, r, sharedLists[resource.Line]{})
	})
}

// decodeOutline decodes the outline of a report. Reports with equal lines share one list from the given set.
func decodeOutline(document []byte, r *resource.Report, lists sharedLists[resource.Line]) (err error) {
	if len(document) > maxOutlined {
		return decodeHugeOutline(document, r)
	}
	// The outer Lines field hides the embedded report's Lines field from the decoder.
	outline := struct {
		*resource.Report
		Lines json.RawMessage `json:"lines"`
	}{Report: r}
	if err := json.Unmarshal(document, &outline); err != nil {
		return err
	}
	r.Lines, err = lists.decode(outline.Lines)
	return err
}

// decodeHugeOutline decodes a report without its lines' reasons and differences, which would take most of
// the memory.
func decodeHugeOutline(document []byte, r *resource.Report) error {
	// Free the memory that decoding a huge document leaves behind. Request handlers do so
	// themselves, but the planner calls this function outside any request.
	defer ratelimit.Reclaim(len(document))
	outline := struct {
		*resource.Report
		Lines []lineOutline `json:"lines"`
	}{r, make([]lineOutline, 0, estimateRefs(document))}
	err := json.Unmarshal(document, &outline)
	r.Lines = make([]resource.Line, len(outline.Lines))
	for i := range r.Lines {
		r.Lines[i] = outline.Lines[i].Line
	}
	return err
}

// estimateRefs returns about how many resources a stored report or list of owned resources describes. A slice
// with that capacity need not grow, which would allocate five times its final size.
func estimateRefs(document []byte) int { return bytes.Count(document, []byte(`{"ref":`)) }

// A lineOutline decodes a resource.Line without its reason and differences.
type lineOutline struct {
	resource.Line
	Reason      skippedJSON `json:"reason"`
	Differences skippedJSON `json:"differences"`
}

// skippedJSON accepts any JSON value and discards it.
type skippedJSON struct{}

func (*skippedJSON) UnmarshalJSON([]byte) error { return nil }

// FindReport returns the node's apply report that is stored under the key slot, such as
// NewestReportSlot. Found is false if there is none.
func FindReport(from db.Querier, nodeID, slot string) (StoredReport, error) {
	return queryReport(from, getReportQuery, nodeID, slot, func(document []byte, r *resource.Report) error {
		r.Lines = slices.Grow(r.Lines, estimateRefs(document))
		return json.Unmarshal(document, r)
	})
}

// queryReport reads a row of node_reports with the query q, and decodes its report with the given function.
func queryReport(
	from db.Querier, q *db.Query, nodeID, slot string, decode func([]byte, *resource.Report) error,
) (stored StoredReport, err error) {
	var document string
	stored.Found, err = from.Get(q, []any{nodeID, slot},
		&stored.generation, &stored.finished, &stored.ReportedAt, &stored.Digest, &document)
	if err != nil {
		return stored, err
	}
	if !stored.Found {
		return stored, nil
	}
	if err := decode(ReadOnlyBytes(document), &stored.Report); err != nil {
		return stored, fmt.Errorf("report of node %s: %w", nodeID, err)
	}
	return stored, nil
}

// IsLate reports whether r seems to have been delayed in transit, and overtaken by the stored report.
// A report for a newer generation of the declaration is never late: if it is dated before the stored
// report, then the machine's clock was set back.
func (s StoredReport) IsLate(r resource.Report, now time.Time) bool {
	if !s.Found || r.Generation > s.generation {
		return false
	}
	isSlightlyOlder := r.Finished.Before(s.finished) && s.finished.Sub(r.Finished) < maxLateReportAge
	arrivesSoonAfter := now.Sub(s.ReportedAt).Abs() < LateReportWindow
	return isSlightlyOlder && arrivesSoonAfter
}

// SupersededError returns the response to a report r for which IsLate is true. A report for an older
// generation is dropped without an error. A report for the same generation may really be the newest, if
// the machine's clock was set back, so the agent is told to retry after LateReportWindow has passed.
func (s StoredReport) SupersededError(r resource.Report, now time.Time) error {
	if r.Generation < s.generation {
		return nil
	}
	p := api.Problemf(api.CodeTooMany, "this report is from %s, but the node's latest is from %s: "+
		"it was delayed in transit, or the machine's clock was set back. If the clock was set back, retry shortly",
		r.Finished.UTC().Format(time.RFC3339), s.finished.UTC().Format(time.RFC3339))
	remaining := LateReportWindow - now.Sub(s.ReportedAt).Abs()
	p.RetryAfter = int(remaining/time.Second) + 1
	return p
}
