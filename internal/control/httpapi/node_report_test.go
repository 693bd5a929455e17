package httpapi

import (
	"bytes"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A writeRecorder remembers the size of its largest write.
type writeRecorder struct {
	text    bytes.Buffer
	largest int
}

func (w *writeRecorder) Write(b []byte) (int, error) {
	w.largest = max(w.largest, len(b))
	return w.text.Write(b)
}

func TestNodeReportIsEncodedInSmallParts(t *testing.T) {
	line := resource.Line{Ref: "file:/a", Outcome: resource.OutcomeFailed, Reason: strings.Repeat("x", 300)}
	large := resource.Report{Generation: 2, Lines: slices.Repeat([]resource.Line{line}, 1000)}
	for _, want := range []api.NodeReport{
		{NodeID: "n"},
		{NodeID: "n", Report: large},
		{NodeID: "n", Report: resource.Report{Generation: 3}, Notable: &large},
	} {
		var w writeRecorder
		if err := marshalBody(&w, want); err != nil {
			t.Fatal(err)
		}
		var got api.NodeReport
		if err := json.Unmarshal(w.text.Bytes(), &got); err != nil {
			t.Fatal(err)
		}
		if !reflect.DeepEqual(got, want) || w.largest > 4<<10 {
			t.Errorf("wrote up to %d bytes at once: %.300s", w.largest, &w.text)
		}
	}
}
