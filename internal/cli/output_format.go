package cli

import (
	"encoding/json"
	"io"

	"muster.internal/internal/proto/yamlfmt"
)

// outputFormats are the values of --output.
var outputFormats = []string{"table", "wide", "json", "yaml"}

// structuredOutput reports whether the output is meant for a program.
func (a *app) structuredOutput() bool { return a.output == "json" || a.output == "yaml" }

// writeStructured writes v as one JSON or YAML document.
func (a *app) writeStructured(w io.Writer, v any) error {
	if a.output == "yaml" {
		return yamlfmt.Write(w, v)
	}
	return writeJSON(w, v)
}

// writeStreamItem writes v as a line of JSON, or as a document in a YAML stream.
func (a *app) writeStreamItem(w io.Writer, v any) error {
	if a.output != "yaml" {
		return json.NewEncoder(w).Encode(v)
	}
	if _, err := io.WriteString(w, "---\n"); err != nil {
		return err
	}
	return yamlfmt.Write(w, v)
}

// printWideTable prints a table whose last wideColumns columns appear only with
// --output wide.
func (a *app) printWideTable(w io.Writer, header []string, wideColumns int, rows [][]string) {
	if a.output != "wide" {
		header = header[:len(header)-wideColumns]
		for i := range rows {
			rows[i] = rows[i][:len(header)]
		}
	}
	printTable(w, header, rows)
}
