package delivery

import (
	"encoding/json"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// encodeReport returns a report as JSON, and its api.ReportDigest.
//
// It encodes one of the report's lines at a time, because json.Marshal would keep up to four copies of a
// report of several megabytes in memory.
func encodeReport(r resource.Report) (document string, digest []byte, err error) {
	outline := r
	outline.Lines = nil
	head, err := json.Marshal(outline)
	if err != nil {
		return "", nil, err
	}
	var text strings.Builder
	text.Grow(len(head) + estimateSize(r.Lines))
	text.Write(head[:len(head)-1]) // without the closing brace, so that the lines can follow
	// ReportDigest encodes each line to hash it, and passes the JSON to the callback, which appends it
	// to text.
	separator := `,"lines":[`
	digest, err = api.ReportDigest(r, func(line []byte) {
		text.WriteString(separator)
		text.Write(line)
		separator = ","
	})
	if len(r.Lines) > 0 {
		text.WriteByte(']')
	}
	text.WriteByte('}')
	return text.String(), digest, err
}

// estimateSize returns the approximate size in bytes of a report's lines when encoded as JSON.
func estimateSize(lines []resource.Line) (size int) {
	for i := range lines {
		l := &lines[i]
		size += len(`,"lines":[{"ref":"","outcome":"","did":"","reason":""}]`) + len(l.Ref) + len(l.Outcome) + len(l.Action) + len(l.Reason)
		for _, d := range l.Differences {
			size += len(`{"field":"","is":"","want":""},`) + len(d.Field) + len(d.Is) + len(d.Want)
		}
	}
	return size
}
