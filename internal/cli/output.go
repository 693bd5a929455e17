package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"

	"muster.internal/api"
)

type style string

const (
	red    style = "31"
	green  style = "32"
	yellow style = "33"
	cyan   style = "36"
	bold   style = "1"
	dim    style = "2"
)

// colorize returns s in the given style if color is enabled.
func (a *app) colorize(c style, s string) string {
	if !a.color || s == "" {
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

// printResult prints v as JSON if requested, and otherwise calls printText.
func (a *app) printResult(v any, printText func(w io.Writer)) error {
	if a.structuredOutput() {
		return a.writeStructured(a.stdout, v)
	}
	printText(a.stdout)
	return nil
}

func writeJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// nonNil returns ts or an empty slice, so that a list never encodes as JSON null.
func nonNil[T any](ts []T) []T {
	if ts == nil {
		return []T{}
	}
	return ts
}

// printTable prints a header and rows in aligned columns, without borders.
func printTable(w io.Writer, header []string, rows [][]string) {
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

// sanitize makes untrusted text safe for a terminal. Unlike maskControlChars, it also
// replaces ESC.
func sanitize(s string) string {
	return maskControlChars(strings.ReplaceAll(s, "\x1b", "·"))
}

// printFields prints aligned name and value pairs, omitting empty values.
func (a *app) printFields(w io.Writer, pairs ...string) {
	width := 0
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			width = max(width, len(pairs[i]))
		}
	}
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			fmt.Fprintf(w, "%s%s  %s\n", a.colorize(dim, pairs[i]), strings.Repeat(" ", width-len(pairs[i])), maskControlChars(pairs[i+1]))
		}
	}
}

// relativeTime formats t relative to now, such as "5m ago" or "in 2h". JSON output has
// the exact time.
func (a *app) relativeTime(t *time.Time) string {
	if t == nil || t.IsZero() {
		return "never"
	}
	d := a.now().Sub(*t)
	switch {
	case d < 0:
		return "in " + formatRemaining(-d)
	case d < time.Second:
		return "now"
	}
	return formatDuration(d) + " ago"
}

// formatRemaining formats a remaining duration. It rounds, so that an hour that has
// just begun shows as 1h and not 59m.
func formatRemaining(d time.Duration) string {
	if d = d.Round(time.Second); d >= time.Minute {
		d = d.Round(time.Minute)
	}
	return formatDuration(d)
}

func formatDuration(d time.Duration) string {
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

// formatSize formats a byte count in decimal units, as disk vendors do.
func formatSize(n int64) string {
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

// uuidShortener returns a function that shortens UUIDs to a prefix that is unique among
// uuids. It keeps whole groups, because one vendor's UUIDs often share a prefix.
func uuidShortener(uuids []string) func(string) string {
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

// shortUUID returns the first eight characters of a UUID.
func shortUUID(uuid string) string {
	if len(uuid) > 8 {
		return uuid[:8]
	}
	return uuid
}

func (a *app) formatRegistrationState(s api.RegistrationState) string {
	switch s {
	case api.Approved:
		return a.colorize(green, string(s))
	case api.AwaitingSetup, api.Pending:
		return a.colorize(yellow, string(s))
	case api.SettingUp:
		return a.colorize(cyan, string(s))
	case api.Disabled:
		return a.colorize(red, string(s))
	}
	return sanitize(string(s)) // The state comes from a newer server.
}

func (a *app) formatBootState(s api.BootState) string {
	switch s {
	case api.Enrolled:
		return a.colorize(green, string(s))
	case api.Enrolling:
		return a.colorize(cyan, string(s))
	case api.BootDecommissioned:
		return a.colorize(red, string(s))
	case api.Discovered:
		return a.colorize(yellow, string(s))
	}
	return sanitize(string(s))
}

func imageName(r *api.ImageRef) string {
	if r == nil || r.Name == "" {
		return "-"
	}
	return sanitize(r.Name)
}

func orDash(s string) string {
	if s == "" {
		return "-"
	}
	return sanitize(s)
}

// printProgressHint prints the command that shows the progress of an asynchronous
// operation.
func (a *app) printProgressHint(kind api.Subject, name string) {
	fmt.Fprintf(a.stderr, "follow progress: muster explain %s %s\n", kind, sanitize(name))
}
