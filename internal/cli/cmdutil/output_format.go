package cmdutil

import (
	"encoding/json"
	"io"

	"muster.internal/internal/proto/yamlfmt"
)

// outputFormats are the values of --output.
var outputFormats = []string{"table", "wide", "json", "yaml"}

// Structured reports whether the output is meant for a program.
func (a *App) Structured() bool { return a.Output == "json" || a.Output == "yaml" }

// WriteStructured writes v as one JSON or YAML document.
func (a *App) WriteStructured(w io.Writer, v any) error {
	if a.Output == "yaml" {
		return yamlfmt.Write(w, v)
	}
	return WriteJSON(w, v)
}

// WriteStreamItem writes v as a line of JSON, or as a document in a YAML stream.
func (a *App) WriteStreamItem(w io.Writer, v any) error {
	if a.Output != "yaml" {
		return json.NewEncoder(w).Encode(v)
	}
	if _, err := io.WriteString(w, "---\n"); err != nil {
		return err
	}
	return yamlfmt.Write(w, v)
}
