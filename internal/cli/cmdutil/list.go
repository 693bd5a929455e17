package cmdutil

import (
	"bytes"
	"context"
	"encoding/csv"
	"fmt"
	"io"
	"regexp"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/internal/domain/display"
	"muster.internal/internal/sys/ctxtime"
)

// A List describes a command that prints a table with one row for each item, or the items themselves
// as JSON or YAML.
type List[T any] struct {
	// Fetch returns the items. It can be a method expression, such as Fleet.Replicas. Only Run needs it.
	Fetch func(Fleet, context.Context) ([]T, error)
	// Columns are the headings of the table. With --output wide or csv, the headings in Wide follow.
	Columns, Wide []string
	// Row returns an item's value for each heading in Columns and Wide. App.Cell formats the values.
	Row func(T) []any
	// Name returns the word that --output name prints for an item. Other commands must accept that word
	// as an argument. If Name is nil, the item's first cell is printed.
	Name func(T) string
	// Empty, if set, is printed to standard error in place of a table without rows.
	Empty string
	// Notes, if set, prints an item's warnings or remarks below the table.
	Notes func(io.Writer, T)
}

// Run returns the RunE of a command that fetches and prints the list.
func (l List[T]) Run(a *App) func(*cobra.Command, []string) error {
	return a.WithClient(func(c *cobra.Command, f Fleet, _ []string) error {
		items, err := l.Fetch(f, c.Context())
		if err != nil {
			return err
		}
		return l.Print(a, items)
	})
}

// Print prints items as the result of the command.
func (l List[T]) Print(a *App, items []T) error {
	return a.PrintResult(NonNil(items), func(w io.Writer) { l.PrintTable(a, w, items) })
}

// PrintTable prints items as a table, as CSV or as names, depending on --output. Unlike Print, it
// prints a table even if the output format is JSON or YAML.
func (l List[T]) PrintTable(a *App, w io.Writer, items []T) {
	header := slices.Concat(l.Columns, l.Wide)
	notes := a.Stderr // Notes must not mix with output that a script parses.
	if a.PrintsBareList() {
		w, a.hasPrintedList = a.Stdout, true // see PrintResult
	}
	switch {
	case a.Output == "csv":
		a.printCSV(w, header, Rows(items, l.Row))
	case len(items) == 0 && l.Empty != "":
		fmt.Fprintln(a.Stderr, l.Empty)
	case a.Output == "name":
		for _, item := range items {
			fmt.Fprintln(w, l.name(a, item))
		}
	default:
		if a.Output != "wide" {
			header = l.Columns
		}
		a.PrintTable(w, header, Rows(items, l.Row))
		if !a.Flags.noHeaders {
			notes = w
		}
	}
	if l.Notes != nil {
		for _, item := range items {
			l.Notes(notes, item)
		}
	}
}

// PrintList is like App.PrintSection for the one table of a result that --output csv and name print.
func (a *App) PrintList(w io.Writer, header []string, rows [][]any) {
	if !a.PrintsBareList() {
		a.PrintSection(w, header, rows)
		return
	}
	List[[]any]{Columns: header, Row: func(row []any) []any { return row }}.PrintTable(a, w, rows)
}

func (l List[T]) name(a *App, item T) Styled {
	if l.Name != nil {
		return Plain(l.Name(item))
	}
	return a.Cell(l.Row(item)[0])
}

// PrintsBareList reports whether the output format is name or csv, which only list commands support.
func (a *App) PrintsBareList() bool { return a.Output == "name" || a.Output == "csv" }

// printCSV prints rows for a spreadsheet. It ignores write errors, because App.Execute reports any
// failure to write to standard output.
func (a *App) printCSV(w io.Writer, header []string, rows [][]any) {
	out := csv.NewWriter(w)
	defer out.Flush()
	if !a.Flags.noHeaders {
		_ = out.Write(header)
	}
	for _, values := range rows {
		fields := make([]string, len(header))
		for i := range fields {
			fields[i] = a.csvField(values[i])
		}
		_ = out.Write(fields)
	}
}

// csvField is like Cell, with absolute times and no dash for an empty value.
func (a *App) csvField(value any) string {
	if t, ok := value.(*time.Time); ok {
		value = OrZero(t)
	}
	if t, ok := value.(time.Time); ok {
		if t.IsZero() {
			return ""
		}
		return t.UTC().Format(time.RFC3339)
	}
	if text := string(a.Cell(value)); text != "-" {
		return display.SpreadsheetText(text)
	}
	return ""
}

// Limits of the pause between two runs of a watched list.
const (
	listWatchInterval    = time.Second
	maxListWatchInterval = 15 * time.Second
)

// watchPause returns how long --watch waits after a run that took the given time. The pause grows with
// that time, so that an expensive list is polled less often. It is capped because a dropped connection
// also makes a run slow, and must not leave the list stale for minutes.
func watchPause(took time.Duration) time.Duration {
	return min(max(listWatchInterval, 5*took), maxListWatchInterval)
}

// withWatch wraps a list command so that --watch runs it repeatedly. On a terminal
// the table is redrawn in place. Elsewhere the list is printed again only when it
// has changed.
//
// It polls instead of following the event feed, because the feed does not report heartbeats, and
// read-only keys are not allowed to read the feed.
func (a *App) withWatch(run func(*cobra.Command, []string) error) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		if !a.Flags.Watch {
			return run(c, args)
		}
		ctx := c.Context()
		redraw := a.Terminal && !a.Structured()
		var previous []byte // the fingerprint of the last list; nil until a run has succeeded
		wasUnreachable := false
		for {
			start := time.Now()
			out, notes, err := a.captureOutput(func() error { return run(c, args) })
			switch {
			case ctx.Err() != nil:
				return nil // an interrupt is the normal way to end a watch
			case err != nil:
				if previous == nil || !IsTransient(err) {
					return err
				}
				if !wasUnreachable {
					fmt.Fprintf(a.Stderr, "cannot reach the control plane; retrying (%v)\n", err)
				}
			default:
				fingerprint := a.watchFingerprint(out)
				if redraw || !bytes.Equal(fingerprint, previous) {
					separator := a.watchSeparator(redraw, previous == nil)
					if _, err := a.Stdout.Write(append([]byte(separator), out...)); err != nil {
						return err
					}
					fmt.Fprintf(a.Stderr, "%s", notes)
				}
				previous = fingerprint
			}
			wasUnreachable = err != nil
			if ctxtime.Sleep(ctx, watchPause(time.Since(start))) != nil {
				return nil
			}
		}
	}
}

// watchSeparator returns the text to print before a version of a watched list.
func (a *App) watchSeparator(redraw, isFirst bool) string {
	switch {
	case redraw:
		return "\x1b[H\x1b[2J" // clear the screen
	case isFirst || a.Output == "json":
		return ""
	case a.Output == "yaml":
		return "---\n"
	}
	return "\n"
}

// captureOutput calls run and returns what it wrote to standard output and error.
func (a *App) captureOutput(run func() error) (stdout, stderr []byte, err error) {
	var out, notes bytes.Buffer
	realOut, realErr := a.Stdout, a.Stderr
	defer func() { a.Stdout, a.Stderr = realOut, realErr }()
	a.Stdout, a.Stderr = &out, &notes
	a.titles = nil // Nodes may have been renamed since the previous run of a watch.
	err = run()
	return out.Bytes(), notes.Bytes(), err
}

// relativeTimes matches the ages in a table, which change without anything happening.
var relativeTimes = regexp.MustCompile(`\b(\d+[smhd]( ago)?|now|\d{4}-\d\d-\d\dT[\d:]+Z)\b`)

// heartbeatFields matches the timestamps in JSON and YAML output that change with every heartbeat of a
// node, or with every request that --watch itself makes.
var heartbeatFields = regexp.MustCompile(`(?m)^([ -]*"?(?:last_seen|last_linked|last_used|refreshed_at)"?): .*$`)

// watchFingerprint returns a list's output without the ages and timestamps that change all the time,
// so that --watch can tell whether the list has really changed. It never returns nil.
func (a *App) watchFingerprint(out []byte) []byte {
	if a.Structured() {
		out = heartbeatFields.ReplaceAll(out, []byte("$1"))
	} else {
		// Collapse the spaces too, because the width of a column depends on the ages in it.
		out = bytes.Join(bytes.Fields(relativeTimes.ReplaceAll(out, nil)), []byte(" "))
	}
	return append([]byte{}, out...)
}
