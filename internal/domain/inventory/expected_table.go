package inventory

import (
	"bytes"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/api/strictjson"
	"muster.internal/internal/proto/textfile"
)

// A Table is a parsed table of machines to import.
type Table struct {
	Rows    []api.ExpectedRow
	Bad     []api.ImportedLine // syntax errors by line
	Notices []string           // messages about the parts of the table that were skipped
}

func (t *Table) reject(line int, column, format string, args ...any) {
	t.Bad = append(t.Bad, badLine(line, column, format, args...)...)
}

// ParseTable parses a table of machines to import. Text that starts with a bracket is a
// JSON array of objects. Any other text is CSV (RFC 4180) with a header line that names
// the columns in any order. Semicolons, tabs, byte order marks and UTF-16, as written by
// spreadsheets, are accepted. PlanImport validates the values.
func ParseTable(text []byte, columns ColumnMap) (t Table) {
	text = textfile.Decode(text)
	if !utf8.Valid(text) {
		t.reject(1+bytes.Count(text[:invalidAt(text)], []byte("\n")), "", "invalid UTF-8; save the table as UTF-8 text")
		return t
	}
	if at := bytes.IndexByte(text, 0); at >= 0 {
		t.reject(1+bytes.Count(text[:at], []byte("\n")), "", "unexpected NUL character; the table must be text")
		return t
	}
	if !bytes.Contains(text, []byte("\n")) {
		text = bytes.ReplaceAll(text, []byte("\r"), []byte("\n")) // old spreadsheets end lines with CR
	}
	switch {
	case !bytes.HasPrefix(bytes.TrimLeft(text, " \t\r\n"), []byte("[")):
		t.parseCSV(text, columns)
	case len(columns.targets) > 0:
		t.reject(1, "", "only the columns of a CSV table can be mapped, and this is JSON")
	default:
		t.Rows, t.Bad = parseJSON(text)
	}
	if len(t.Bad) == 0 && len(t.Rows) == 0 {
		t.reject(1, "", "the table has no machines; write a header line with column names (%s), then one line per machine",
			strings.Join(TableColumns, ","))
	}
	if len(t.Rows) > api.MaxImportRows {
		t.reject(t.Rows[api.MaxImportRows].Line, "", "a table may have at most %d machines", api.MaxImportRows)
	}
	return t
}

// invalidAt returns the offset of the first byte that is not valid UTF-8, or len(text).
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
	problem := api.FieldError{Field: column, Message: fmt.Sprintf(format, args...)}
	return []api.ImportedLine{{Line: line, Outcome: api.ImportRefused, Errors: []api.FieldError{problem}}}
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

// maxColumns bounds the header of a table.
const maxColumns = 256

// A csvRecord is one line of a CSV table, without the white space around its fields.
type csvRecord struct {
	line   int
	fields []string
}

// readCSV returns the header and the records of a CSV table. It skips blank lines, and rejects a line
// whose number of fields differs from the header's, unless its extra fields are blank or the columns
// that it lacks have no name.
func (t *Table) readCSV(text []byte) (header []string, records []csvRecord) {
	r := csv.NewReader(bytes.NewReader(text))
	r.Comma = detectSeparator(text)
	r.FieldsPerRecord = -1               // the number of fields is checked below
	r.TrimLeadingSpace = r.Comma != '\t' // trimming would remove tab separators
	for {
		fields, err := r.Read()
		if err != nil {
			if !errors.Is(err, io.EOF) {
				t.Bad = append(t.Bad, csvErrorLines(err)...)
			}
			return header, records
		}
		line, _ := r.FieldPos(0)
		for i := range fields {
			fields[i] = strings.TrimSpace(fields[i])
		}
		switch n := len(fields); {
		case isBlank(fields):
		case header == nil && n > maxColumns:
			t.reject(line, "", "a table may have at most %d columns", maxColumns)
			return nil, nil
		case header == nil:
			header = fields
		case n < len(header) && !isBlank(header[n:]), n > len(header) && !isBlank(fields[len(header):]):
			t.reject(line, "", "the line has %d fields, but the header has %d", n, len(header))
		default:
			records = append(records, csvRecord{line, fields[:min(n, len(header))]})
		}
	}
}

func isBlank(fields []string) bool {
	return !slices.ContainsFunc(fields, func(s string) bool { return s != "" })
}

// parseCSV adds the rows of a CSV table to t, or the errors that it finds.
func (t *Table) parseCSV(text []byte, columns ColumnMap) {
	header, records := t.readCSV(text)
	if len(records) == 0 {
		return
	}

	// Decide which field each column holds.
	hasValues := make([]bool, len(header))
	for _, r := range records {
		for i, value := range r.fields {
			hasValues[i] = hasValues[i] || value != ""
		}
	}
	earlierErrors := len(t.Bad)
	targets := columns.assign(t, header, hasValues)
	if len(t.Bad) == earlierErrors && !slices.Contains(targets, "serial") && !slices.Contains(targets, "macs") {
		t.reject(1, "", "no column has serial numbers or MAC addresses; name one serial or macs in the header line, or map it")
	}
	if len(t.Bad) > earlierErrors {
		return
	}

	var unidentified []string // the numbers of the skipped lines
	netBox := isNetBoxExport(header)
	for _, r := range records {
		row := api.ExpectedRow{Line: r.line}
		for i, value := range r.fields {
			if err := setField(&row, targets[i], value); err != nil {
				t.reject(r.line, targets[i], "%v", err)
			}
		}
		if netBox && row.Serial == "" && len(row.MACs) == 0 {
			// NetBox also exports devices that are not machines, such as patch panels.
			unidentified = append(unidentified, strconv.Itoa(r.line))
			continue
		}
		t.Rows = append(t.Rows, row)
	}
	if n := len(unidentified); n > 0 {
		if n > 10 {
			unidentified = append(unidentified[:10], "...")
		}
		t.Notices = append(t.Notices, fmt.Sprintf("skipped %s without a serial number or MAC address: line %s",
			api.Count(n, "NetBox device"), strings.Join(unidentified, ", ")))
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
	if key, isLabel := strings.CutPrefix(column, labelPrefix); isLabel && value != "" {
		return addLabel(r, key, labelValue(value))
	}
	switch column {
	case "serial":
		r.Serial = value
	case "macs":
		r.MACs = append(r.MACs, splitList(value)...)
	case "rack":
		r.Rack = value
	case "hostname":
		r.Hostname = value
	case "pool":
		r.Pool = api.PoolKind(value)
	case "layout":
		r.Layout = value
	case "bmc":
		r.BMC = value
	case "labels":
		for _, word := range splitList(value) {
			key, text, ok := strings.Cut(word, "=")
			if !ok {
				return fmt.Errorf("%.70q is not a label; write labels as key=value other=value", word)
			}
			if err := addLabel(r, key, text); err != nil {
				return err
			}
		}
	}
	return nil
}

func addLabel(r *api.ExpectedRow, key, value string) error {
	if _, twice := r.Labels[key]; twice {
		return fmt.Errorf("duplicate label %.70q", key)
	}
	if r.Labels == nil {
		r.Labels = map[string]string{}
	}
	r.Labels[key] = value
	return nil
}

// splitList splits a field at whitespace, commas and semicolons.
func splitList(value string) []string {
	return strings.FieldsFunc(value, func(c rune) bool { return strings.ContainsRune(" \t\r\n,;", c) })
}

// parseJSON parses a JSON array of machines. It returns the valid rows, and an error, with its line
// number, for each invalid element.
func parseJSON(text []byte) (rows []api.ExpectedRow, bad []api.ImportedLine) {
	in := strictjson.NewReader(text, strictjson.Options{})
	in.Elements(func() error {
		var row api.ExpectedRow
		line := in.Line()
		switch flaws := in.Decode(&row); {
		case in.Err() != nil: // a syntax error, which in.Close returns below
		case len(flaws) == 0:
			row.Line = line
			rows = append(rows, row)
		case flaws[0].Flaw == strictjson.UnknownField:
			bad = append(bad, badLine(line, "", "%v", flaws[0])...)
		case flaws[0].Field == "":
			bad = append(bad, badLine(line, "", "each machine must be a JSON object")...)
		default:
			bad = append(bad, badLine(line, flaws[0].Field, "%s", flaws[0].Message)...)
		}
		return nil
	})
	switch e, failed := errors.AsType[*strictjson.Error](in.Close()); {
	case !failed:
	case e.Flaw == strictjson.TrailingData:
		bad = append(bad, badLine(e.Line, "", "unexpected data after the JSON array")...)
	default:
		bad = append(bad, badLine(e.Line, "", "invalid JSON: %s", e.Message)...)
	}
	return rows, bad
}
