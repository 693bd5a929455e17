package cmdutil

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"

	"muster.internal/internal/domain/display"
)

// A Style is the parameter of an ANSI escape sequence that selects a color or a font weight.
type Style string

// The styles of the CLI.
const (
	Red    Style = "31"
	Green  Style = "32"
	Yellow Style = "33"
	Cyan   Style = "36"
	Bold   Style = "1"
	Dim    Style = "2"
)

// StyleOf returns the color of a severity, or "" if it has none.
func StyleOf(s display.Severity) Style { return severityStyles[s] }

var severityStyles = map[display.Severity]Style{display.Good: Green, display.Busy: Cyan, display.Warning: Yellow, display.Danger: Red}

// Styled is text that is safe for a terminal, and may have colors.
type Styled string

// Plain returns s without control characters and without a color.
func Plain(s string) Styled { return Styled(display.Clean(s)) }

// Colorize returns s without control characters, and in the given style if color is enabled.
func (a *App) Colorize(style Style, s string) Styled { return a.applyStyle(style, Plain(s)) }

func (a *App) applyStyle(style Style, s Styled) Styled {
	if !a.Color || s == "" || style == "" {
		return s
	}
	return "\x1b[" + Styled(style) + "m" + s + "\x1b[0m"
}

// Cell formats a value for a table or a list of fields. A display.Label gets the color of its severity,
// and a time becomes relative to now. Every value that is not already Styled loses its control
// characters, so a caller can safely pass text that an untrusted machine has supplied.
func (a *App) Cell(value any) Styled {
	switch v := value.(type) {
	case Styled:
		return v
	case display.Label:
		return a.Colorize(StyleOf(v.Severity), v.Text)
	case time.Time:
		return Styled(a.RelativeTime(&v))
	case *time.Time:
		return Styled(a.RelativeTime(v))
	}
	return Plain(fmt.Sprint(value))
}

// PrintFields prints alternating names and values in two aligned columns. It formats each value with
// Cell, and omits the fields whose value is empty.
func (a *App) PrintFields(w io.Writer, pairs ...any) {
	width := 0
	for pair := range slices.Chunk(pairs, 2) {
		if a.Cell(pair[1]) != "" {
			width = max(width, len(a.Cell(pair[0])))
		}
	}
	for pair := range slices.Chunk(pairs, 2) {
		if name, value := a.Cell(pair[0]), a.Cell(pair[1]); value != "" {
			fmt.Fprintf(w, "%s%*s  %s\n", a.Colorize(Dim, string(name)), width-len(name), "", value)
		}
	}
}

// TableWidth is the number of columns that a table should fit.
const TableWidth = 120

// minWrapWidth is the least width of a wrapped column, even if the other columns fill the table.
const minWrapWidth = 20

// PrintTable prints a header and rows of Cell values in aligned columns, without borders. An empty
// value is shown as a dash, unless it is Styled. On a terminal, it wraps the last column, where tables
// have their free text, at TableWidth.
func (a *App) PrintTable(w io.Writer, header []string, rows [][]any) {
	t := table.NewWriter()
	st := table.StyleDefault
	st.Options = table.OptionsNoBordersAndSeparators
	st.Box.PaddingLeft, st.Box.PaddingRight = "", "  "
	st.Format.Header = 0 // print the headings as they are, without changing their case
	t.SetStyle(st)

	names, widths := make(table.Row, len(header)), make([]int, len(header))
	for i, name := range header {
		names[i], widths[i] = name, len(name)
	}
	if !a.Flags.noHeaders {
		t.AppendHeader(names)
	}
	for _, values := range rows {
		row := make(table.Row, len(header))
		for i := range row {
			cell := a.Cell(values[i])
			if _, styled := values[i].(Styled); cell == "" && !styled {
				cell = "-"
			}
			row[i] = string(cell)
			widths[i] = max(widths[i], text.LongestLineLen(string(cell)))
		}
		t.AppendRow(row)
	}

	// The last column gets the width that the other columns leave.
	if a.Terminal && a.Output != "wide" {
		remaining := TableWidth
		for _, width := range widths[:len(widths)-1] {
			remaining -= width + len(st.Box.PaddingRight)
		}
		t.SetColumnConfigs([]table.ColumnConfig{{Number: len(header), WidthMax: max(remaining, minWrapWidth), WidthMaxEnforcer: text.WrapSoft}})
	}
	for line := range strings.Lines(t.Render()) {
		fmt.Fprintln(w, strings.TrimRight(line, " \n"))
	}
}

// PrintSection prints a blank line and a table, unless there are no rows.
func (a *App) PrintSection(w io.Writer, header []string, rows [][]any) {
	if len(rows) > 0 {
		fmt.Fprintln(w)
		a.PrintTable(w, header, rows)
	}
}

// Rows returns the row of each item.
func Rows[T any](items []T, row func(T) []any) [][]any {
	rows := make([][]any, len(items))
	for i, item := range items {
		rows[i] = row(item)
	}
	return rows
}
