package delivery

import (
	"crypto/sha256"
	"encoding/json"
	"io"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// encodeReport returns a report as JSON, and its digest. The digest excludes the times and the
// trigger, so that repeated applies with the same result compare equal.
//
// It encodes one line at a time, because json.Marshal would hold a report of several megabytes
// up to four times.
func encodeReport(r resource.Report) (document string, digest []byte, err error) {
	lines := r.Lines
	r.Lines = nil
	head, err := json.Marshal(r)
	if err != nil {
		return "", nil, err
	}
	var text strings.Builder
	text.Grow(len(head) + estimateSize(lines))
	text.Write(head[:len(head)-1]) // leaves the object open
	sum := sha256.New()
	if len(lines) > 0 {
		encoder, separator := json.NewEncoder(io.MultiWriter(&text, sum)), `,"lines":[`
		for i := range lines {
			text.WriteString(separator)
			if err := encoder.Encode(&lines[i]); err != nil {
				return "", nil, err
			}
			separator = ","
		}
		text.WriteByte(']')
	}
	text.WriteByte('}')
	r.Started, r.Finished, r.Trigger = time.Time{}, time.Time{}, ""
	if head, err = json.Marshal(r); err != nil {
		return "", nil, err
	}
	sum.Write(head)
	return text.String(), sum.Sum(nil), nil
}

// estimateSize returns roughly how long lines are as JSON.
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
