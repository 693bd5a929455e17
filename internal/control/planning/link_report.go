package planning

import (
	"bytes"
	"encoding/json"
	"fmt"
	"time"
	"unsafe"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/ratelimit"
)

var getReportQuery = db.Define("reports/get", `
SELECT generation, finished_at, reported_at, digest, document FROM node_reports WHERE node_id = $1 AND slot = $2`)

// Keys of the stored apply reports (slots) and of the other documents that agents
// report (mirrors).
const (
	NewestReportSlot = "newest"
	HealthMirror     = "health"
)

// Limits for detecting reordered apply reports. A report older than the stored one was
// either delayed in transit or made after the machine's clock was set back. It counts
// as delayed only if it is slightly older and arrives soon after; otherwise it is
// accepted.
const (
	maxLateReportAge = time.Hour
	LateReportWindow = 2 * time.Minute
)

// ReadOnlyBytes returns a document's bytes for decoding, without copying what may be several
// megabytes. They must not be modified.
func ReadOnlyBytes(document string) []byte {
	return unsafe.Slice(unsafe.StringData(document), len(document))
}

// StoredReport is a row of the node_reports table.
type StoredReport struct {
	Found      bool
	generation int64
	finished   time.Time
	ReportedAt time.Time
	Digest     []byte
	Report     resource.Report
}

// maxDetailedReport is the size in bytes above which a report's outline has no reasons.
const maxDetailedReport = 1 << 20

// FindReportOutline returns a node's newest report for a caller that acts on its outcomes. The
// lines of a very large report lack their reasons and differences, which take most of the memory.
func FindReportOutline(from db.Querier, nodeID string) (StoredReport, error) {
	return FindReport(from, nodeID, NewestReportSlot, func(document []byte, r *resource.Report) error {
		if len(document) <= maxDetailedReport {
			return json.Unmarshal(document, r)
		}
		// The planner reads outlines outside any request, so admission cannot free this garbage.
		defer ratelimit.Reclaim(len(document))
		outline := struct {
			*resource.Report
			Lines []lineOutline `json:"lines"`
		}{r, make([]lineOutline, 0, bytes.Count(document, []byte(`{"ref":`)))}
		err := json.Unmarshal(document, &outline)
		r.Lines = make([]resource.Line, len(outline.Lines))
		for i := range r.Lines {
			r.Lines[i] = outline.Lines[i].Line
		}
		return err
	})
}

type lineOutline struct {
	resource.Line
	Reason      skippedJSON `json:"reason"`
	Differences skippedJSON `json:"differences"`
}

type skippedJSON struct{}

func (*skippedJSON) UnmarshalJSON([]byte) error { return nil }

// FindReport returns the report in one of a node's slots, read with decode.
func FindReport(from db.Querier, nodeID, slot string, decode func([]byte, *resource.Report) error) (k StoredReport, err error) {
	var document string
	if k.Found, err = from.Get(getReportQuery, []any{nodeID, slot}, &k.generation, &k.finished, &k.ReportedAt, &k.Digest, &document); err != nil || !k.Found {
		return k, err
	}
	if err := decode(ReadOnlyBytes(document), &k.Report); err != nil {
		return k, fmt.Errorf("report of node %s: %w", nodeID, err)
	}
	return k, nil
}

// IsLate reports whether r may have been overtaken by the stored report. A report for a
// newer generation was not: the machine's clock was set back in between.
func (k StoredReport) IsLate(r resource.Report, now time.Time) bool {
	return k.Found && r.Generation <= k.generation && r.Finished.Before(k.finished) && k.finished.Sub(r.Finished) < maxLateReportAge &&
		now.Sub(k.ReportedAt).Abs() < LateReportWindow
}

// SupersededError returns the response to a late report. A report for the same generation may
// still be the newest, so the agent is asked to retry if it is still waiting.
func (k StoredReport) SupersededError(r resource.Report, now time.Time) error {
	if r.Generation < k.generation {
		return nil
	}
	p := api.Problemf(api.CodeTooMany, "this report is from %s, but the node's latest is from %s: it was delayed in transit, or the machine's clock was set back. If the clock was set back, retry shortly",
		r.Finished.UTC().Format(time.RFC3339), k.finished.UTC().Format(time.RFC3339))
	p.RetryAfter = int((LateReportWindow-now.Sub(k.ReportedAt).Abs())/time.Second) + 1
	return p
}
