package cmdutil

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

type Style string

const (
	Red    Style = "31"
	Green  Style = "32"
	Yellow Style = "33"
	Cyan   Style = "36"
	Bold   Style = "1"
	Dim    Style = "2"
)

// Colorize returns s in the given style if color is enabled.
func (a *App) Colorize(c Style, s string) string {
	if !a.Color || s == "" {
		return s
	}
	return "\x1b[" + string(c) + "m" + s + "\x1b[0m"
}

// errWriter records the first write error, because most output code does not check for
// one.
type errWriter struct {
	w   io.Writer
	err error
}

func (o *errWriter) Write(b []byte) (int, error) {
	n, err := o.w.Write(b)
	if err != nil && o.err == nil {
		o.err = err
	}
	return n, err
}

// PrintResult prints v as JSON if requested, and otherwise calls printText.
func (a *App) PrintResult(v any, printText func(w io.Writer)) error {
	if a.Structured() {
		return a.WriteStructured(a.Stdout, v)
	}
	printText(a.Stdout)
	return nil
}

// Show returns a function that takes the results of an API call, and prints the value or returns the error.
func Show[T any](a *App, printText func(*App, io.Writer, T)) func(T, error) error {
	return func(v T, err error) error {
		if err != nil {
			return err
		}
		return a.PrintResult(v, func(w io.Writer) { printText(a, w, v) })
	}
}

func WriteJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// NonNil returns ts or an empty slice, so that a list never encodes as JSON null.
func NonNil[T any](ts []T) []T {
	if ts == nil {
		return []T{}
	}
	return ts
}

// PrintTable prints a header and rows in aligned columns, without borders.
func PrintTable(w io.Writer, header []string, rows [][]string) {
	t := table.NewWriter()
	st := table.StyleDefault
	st.Options = table.OptionsNoBordersAndSeparators
	st.Box.PaddingLeft, st.Box.PaddingRight = "", "  "
	st.Format.Header = 0
	t.SetStyle(st)
	t.AppendHeader(tableRow(header))
	for _, r := range rows {
		t.AppendRow(tableRow(r))
	}
	for _, line := range strings.Split(t.Render(), "\n") {
		fmt.Fprintln(w, strings.TrimRight(line, " "))
	}
}

func tableRow(ss []string) table.Row {
	r := make(table.Row, len(ss))
	for i, s := range ss {
		r[i] = maskControlChars(s)
	}
	return r
}

// maskControlChars replaces control, format (Unicode Cf) and line-breaking characters,
// which could manipulate the terminal or disguise text. It keeps ESC, so that the CLI's
// own colors survive.
func maskControlChars(s string) string {
	return strings.Map(func(r rune) rune {
		if r != 0x1b && api.IsControlOrFormat(r) {
			return '·'
		}
		return r
	}, s)
}

// PrintFields prints aligned name and value pairs, omitting empty values.
func (a *App) PrintFields(w io.Writer, pairs ...string) {
	width := 0
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			width = max(width, len(pairs[i]))
		}
	}
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			fmt.Fprintf(w, "%s%s  %s\n", a.Colorize(Dim, pairs[i]), strings.Repeat(" ", width-len(pairs[i])), maskControlChars(pairs[i+1]))
		}
	}
}

// RelativeTime formats t relative to now, such as "5m ago" or "in 2h". JSON output has
// the exact time.
func (a *App) RelativeTime(t *time.Time) string {
	if t == nil || t.IsZero() {
		return "never"
	}
	d := a.Now().Sub(*t)
	switch {
	case d < 0:
		return "in " + FormatRemaining(-d)
	case d < time.Second:
		return "now"
	}
	return FormatDuration(d) + " ago"
}

// FormatRemaining formats a remaining duration. It rounds, so that an hour that has
// just begun shows as 1h and not 59m.
func FormatRemaining(d time.Duration) string {
	if d = d.Round(time.Second); d >= time.Minute {
		d = d.Round(time.Minute)
	}
	return FormatDuration(d)
}

func FormatDuration(d time.Duration) string {
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%ds", int(d.Seconds()))
	case d < time.Hour:
		return fmt.Sprintf("%dm", int(d.Minutes()))
	case d < 48*time.Hour:
		return fmt.Sprintf("%dh", int(d.Hours()))
	}
	return fmt.Sprintf("%dd", int(d.Hours()/24))
}

// FormatSize formats a byte count in decimal units, as disk vendors do.
func FormatSize(n int64) string {
	f, unit := float64(n), 0
	units := []string{"B", "kB", "MB", "GB", "TB", "PB"}
	for f >= 999.5 && unit < len(units)-1 {
		f, unit = f/1000, unit+1
	}
	if f >= 99.5 || unit == 0 {
		return fmt.Sprintf("%.0f %s", f, units[unit])
	}
	return fmt.Sprintf("%.3g %s", f, units[unit])
}

// UUIDShortener returns a function that shortens UUIDs to a prefix that is unique among
// uuids. It keeps whole groups, because one vendor's UUIDs often share a prefix.
func UUIDShortener(uuids []string) func(string) string {
	for _, n := range []int{8, 13, 18, 23} {
		seen, duplicate := map[string]string{}, false
		for _, u := range uuids {
			head := u[:min(n, len(u))]
			duplicate = duplicate || seen[head] != "" && seen[head] != u
			seen[head] = u
		}
		if !duplicate {
			return func(u string) string { return u[:min(n, len(u))] }
		}
	}
	return func(u string) string { return u }
}

// ShortUUID returns the first eight characters of a UUID.
func ShortUUID(uuid string) string {
	if len(uuid) > 8 {
		return uuid[:8]
	}
	return uuid
}

func ImageName(r *api.ImageRef) string {
	if r == nil || r.Name == "" {
		return "-"
	}
	return display.Clean(r.Name)
}

func OrDash(s string) string {
	if s == "" {
		return "-"
	}
	return display.Clean(s)
}

// PrintProgressHint prints the command that shows the progress of an asynchronous
// operation.
func (a *App) PrintProgressHint(kind api.Subject, name string) {
	fmt.Fprintf(a.Stderr, "follow progress: muster explain %s %s\n", kind, display.Clean(name))
}

func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// PrintSecret prints a one-time secret by itself on stdout, and about on stderr. If the
// secret cannot be written, it returns the error lost with the hint redo.
func (a *App) PrintSecret(v any, secret, about, lost, redo string) error {
	var unwritten error
	err := a.PrintResult(v, func(w io.Writer) {
		fmt.Fprintln(a.Stderr, about)
		_, unwritten = fmt.Fprintln(w, secret)
	})
	if err = errors.Join(err, unwritten); err != nil {
		return WithHint(fmt.Errorf("%s: %w", lost, err), redo)
	}
	return nil
}

// PrintHiddenCount prints how many decommissioned objects a list omits.
func (a *App) PrintHiddenCount(n int, what string) {
	if n > 0 {
		fmt.Fprintf(a.Stderr, "%s not shown; use --all to include decommissioned ones\n", api.Count(n, what))
	}
}

// FormatElapsed returns the time from since to until, or to now if until is nil.
func (a *App) FormatElapsed(since time.Time, until *time.Time) string {
	if until == nil {
		return FormatDuration(max(0, a.Now().Sub(since))) + " so far"
	}
	return FormatDuration(max(0, until.Sub(since)))
}

// PrintSection prints a blank line and a table, unless there are no rows.
func PrintSection(w io.Writer, header []string, rows [][]string) {
	if len(rows) > 0 {
		fmt.Fprintln(w)
		PrintTable(w, header, rows)
	}
}
