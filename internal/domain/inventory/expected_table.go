package inventory

import (
	"bytes"
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf8"

	"muster.internal/api"
)

// TableColumns lists the allowed columns of an import table, in display order.
var TableColumns = []string{"serial", "macs", "rack", "labels", "hostname", "pool", "layout"}

// ParseTable parses a table of machines to import. Text that starts with a bracket is a
// JSON array of objects. Any other text is CSV (RFC 4180) with a header line that names
// the columns in any order. Semicolons, tabs and a byte order mark, as written by
// spreadsheets, are accepted.
//
// It returns the rows and any syntax errors by line. PlanImport validates the values.
func ParseTable(text []byte) ([]api.ExpectedRow, []api.ImportedLine) {
	text = bytes.TrimPrefix(text, []byte("\xef\xbb\xbf"))
	if !utf8.Valid(text) {
		return nil, badLine(1+bytes.Count(text[:invalidAt(text)], []byte("\n")), "", "invalid UTF-8; save the table as UTF-8 text")
	}
	if at := bytes.IndexByte(text, 0); at >= 0 {
		return nil, badLine(1+bytes.Count(text[:at], []byte("\n")), "", "unexpected NUL character; the table must be text")
	}
	if !bytes.Contains(text, []byte("\n")) {
		text = bytes.ReplaceAll(text, []byte("\r"), []byte("\n")) // old spreadsheets end lines with CR
	}
	var rows []api.ExpectedRow
	var bad []api.ImportedLine
	if t := bytes.TrimLeft(text, " \t\r\n"); len(t) > 0 && t[0] == '[' {
		rows, bad = parseJSON(text)
	} else {
		rows, bad = parseCSV(text)
	}
	if len(bad) == 0 && len(rows) == 0 {
		bad = badLine(1, "", "the table has no machines; write a header line with column names (%s), then one line per machine", strings.Join(TableColumns, ","))
	}
	if len(rows) > api.MaxImportRows {
		bad = append(bad, badLine(rows[api.MaxImportRows].Line, "", "a table may have at most %d machines", api.MaxImportRows)...)
	}
	return rows, bad
}

func invalidAt(text []byte) int {
	for i := 0; i < len(text); {
		r, n := utf8.DecodeRune(text[i:])
		if r == utf8.RuneError && n == 1 {
			return i
		}
		i += n
	}
	return len(text)
}

func badLine(line int, column, format string, args ...any) []api.ImportedLine {
	return []api.ImportedLine{{Line: line, Outcome: api.ImportRefused, Errors: []api.FieldError{{Field: column, Message: fmt.Sprintf(format, args...)}}}}
}

// detectSeparator returns the most frequent separator in the first line.
func detectSeparator(text []byte) rune {
	line, _, _ := bytes.Cut(text, []byte("\n"))
	best := ','
	for _, c := range ";\t" {
		if bytes.Count(line, []byte(string(c))) > bytes.Count(line, []byte(string(best))) {
			best = c
		}
	}
	return best
}

func parseCSV(text []byte) (rows []api.ExpectedRow, bad []api.ImportedLine) {
	r := csv.NewReader(bytes.NewReader(text))
	r.Comma, r.FieldsPerRecord = detectSeparator(text), -1
	r.TrimLeadingSpace = r.Comma != '\t' // trimming would remove tab separators
	header, err := r.Read()
	if errors.Is(err, io.EOF) {
		return nil, nil
	}
	if err != nil {
		return nil, csvErrorLines(err)
	}
	for i, name := range header {
		header[i] = strings.ToLower(strings.TrimSpace(name))
		if header[i] == "mac" {
			header[i] = "macs"
		}
		switch {
		case !slices.Contains(TableColumns, header[i]):
			bad = append(bad, badLine(1, name, "unknown column; the header line may contain %s", strings.Join(TableColumns, ", "))...)
		case slices.Contains(header[:i], header[i]):
			bad = append(bad, badLine(1, name, "duplicate column")...)
		}
	}
	if len(bad) > 0 {
		return nil, bad[:min(len(bad), 2*len(TableColumns))] // enough errors to show that the input is not a table
	}
	for {
		fields, err := r.Read()
		if errors.Is(err, io.EOF) {
			return rows, bad
		}
		if err != nil {
			return rows, append(bad, csvErrorLines(err)...)
		}
		line, _ := r.FieldPos(0)
		if strings.TrimSpace(strings.Join(fields, "")) == "" {
			continue // empty spreadsheet row
		}
		if len(fields) != len(header) {
			bad = append(bad, badLine(line, "", "the line has %d fields, but the header has %d", len(fields), len(header))...)
			continue
		}
		row := api.ExpectedRow{Line: line}
		for i, column := range header {
			if err := setField(&row, column, strings.TrimSpace(fields[i])); err != nil {
				bad = append(bad, badLine(line, column, "%v", err)...)
			}
		}
		rows = append(rows, row)
	}
}

func csvErrorLines(err error) []api.ImportedLine {
	var p *csv.ParseError
	if errors.As(err, &p) {
		return badLine(p.Line, "", "%v (at character %d)", p.Err, p.Column)
	}
	return badLine(1, "", "%v", err)
}

// setField stores the value of one column in r.
func setField(r *api.ExpectedRow, column, value string) error {
	switch column {
	case "serial":
		r.Serial = value
	case "macs":
		if value != "" {
			r.MACs = splitList(value)
		}
	case "rack":
		r.Rack = value
	case "hostname":
		r.Hostname = value
	case "pool":
		r.Pool = api.PoolKind(value)
	case "layout":
		r.Layout = value
	case "labels":
		for _, word := range splitList(value) {
			key, of, is := strings.Cut(word, "=")
			if !is {
				return fmt.Errorf("%.70q is not a label; write labels as key=value other=value", word)
			}
			if _, twice := r.Labels[key]; twice {
				return fmt.Errorf("duplicate label %.70q", key)
			}
			if r.Labels == nil {
				r.Labels = map[string]string{}
			}
			r.Labels[key] = of
		}
	}
	return nil
}

// splitList splits a field at whitespace, commas and semicolons.
func splitList(value string) []string {
	return strings.FieldsFunc(value, func(c rune) bool { return strings.ContainsRune(" \t\r\n,;", c) })
}

func parseJSON(text []byte) (rows []api.ExpectedRow, bad []api.ImportedLine) {
	d := json.NewDecoder(bytes.NewReader(text))
	line := func() int { return 1 + bytes.Count(text[:min(int(d.InputOffset()), len(text))], []byte("\n")) }
	if _, err := d.Token(); err != nil {
		return nil, badLine(line(), "", "invalid JSON: %v", err)
	}
	for d.More() {
		var raw json.RawMessage
		if err := d.Decode(&raw); err != nil {
			return rows, append(bad, badLine(line(), "", "invalid JSON: %v", err)...)
		}
		at := line() - bytes.Count(raw, []byte("\n"))
		strict := json.NewDecoder(bytes.NewReader(raw))
		strict.DisallowUnknownFields()
		var row api.ExpectedRow
		if err := strict.Decode(&row); err != nil {
			var wrong *json.UnmarshalTypeError
			if errors.As(err, &wrong) && wrong.Field == "" {
				bad = append(bad, badLine(at, "", "each machine must be a JSON object")...)
			} else if errors.As(err, &wrong) {
				bad = append(bad, badLine(at, wrong.Field, "got a JSON %s, expected %s", wrong.Value, wrong.Type)...)
			} else {
				bad = append(bad, badLine(at, "", "%s", strings.TrimPrefix(err.Error(), "json: "))...)
			}
			continue
		}
		row.Line = at
		rows = append(rows, row)
	}
	if _, err := d.Token(); err != nil {
		bad = append(bad, badLine(line(), "", "invalid JSON: %v", err)...)
	}
	if d.More() {
		bad = append(bad, badLine(line(), "", "unexpected data after the JSON array")...)
	}
	return rows, bad
}
