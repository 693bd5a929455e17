package httpapi

import (
	"bufio"
	"encoding/json"
	"io"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// writeNodeReport writes n as JSON, one line of its reports at a time. A node can make each report several
// megabytes large, and encoding/json would need a buffer of up to three times their size.
func writeNodeReport(w io.Writer, n api.NodeReport) error {
	out := bufio.NewWriter(w) // it keeps the first error for Flush
	// The outer fields hide the embedded reports from the encoder.
	head := struct {
		api.NodeReport
		Report  *struct{} `json:"report,omitempty"`
		Notable *struct{} `json:"notable,omitempty"`
	}{NodeReport: n}
	if err := beginObject(out, head); err != nil {
		return err
	}
	if err := writeReportField(out, "report", n.Report); err != nil {
		return err
	}
	if n.Notable != nil {
		if err := writeReportField(out, "notable", *n.Notable); err != nil {
			return err
		}
	}
	out.WriteString("}\n")
	return out.Flush()
}

// writeReportField adds a field with the value r to the open object in out.
func writeReportField(out *bufio.Writer, name string, r resource.Report) error {
	lines := r.Lines
	r.Lines = nil
	out.WriteString(`,"` + name + `":`)
	if err := beginObject(out, r); err != nil {
		return err
	}
	encoder := json.NewEncoder(out)
	encoder.SetEscapeHTML(false)
	separator := `,"lines":[`
	for i := range lines {
		out.WriteString(separator)
		separator = ","
		if err := encoder.Encode(&lines[i]); err != nil {
			return err
		}
	}
	if len(lines) > 0 {
		out.WriteByte(']')
	}
	return out.WriteByte('}')
}

// beginObject writes v, which must be encoded as a JSON object, without its closing brace.
func beginObject(out io.Writer, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return err
	}
	_, err = out.Write(text[:len(text)-1])
	return err
}
