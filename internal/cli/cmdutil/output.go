package cmdutil

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/yamlfmt"
)

// errWriter records the first write error, because most output code does not check for
// one.
type errWriter struct {
	w   io.Writer
	err error
}

func (o *errWriter) Write(b []byte) (int, error) {
	n, err := o.w.Write(b)
	if o.err == nil {
		o.err = err
	}
	return n, err
}

// PrintResult prints v as JSON or YAML if --output asks for that, and otherwise calls printText. With
// --output csv or name, only the List that printText prints reaches standard output, and the text around
// it goes to standard error. It is then an error if there is no such list.
func (a *App) PrintResult(v any, printText func(w io.Writer)) error {
	if a.Structured() {
		return a.WriteStructured(a.Stdout, v)
	}
	if !a.PrintsBareList() {
		printText(a.Stdout)
		return nil
	}
	var text strings.Builder
	a.hasPrintedList = false
	printText(&text)
	if !a.hasPrintedList {
		return Usagef("--output %s applies only to lists, and these arguments show one object; use --output json", a.Output)
	}
	fmt.Fprint(a.Stderr, text.String())
	return nil
}

// PrintResultf is PrintResult for a result whose text is one line. It replaces control characters.
func (a *App) PrintResultf(v any, format string, args ...any) error {
	return a.PrintResult(v, func(w io.Writer) { fmt.Fprintln(w, display.Clean(fmt.Sprintf(format, args...))) })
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

// CallAndShow returns the RunE of a command that makes one call without arguments, and prints the result.
func CallAndShow[T any](a *App, call func(Fleet, context.Context) (T, error),
	printText func(*App, io.Writer, T)) func(*cobra.Command, []string) error {
	return a.WithClient(func(c *cobra.Command, f Fleet, _ []string) error {
		return Show(a, printText)(call(f, c.Context()))
	})
}

// WriteJSON writes v as indented JSON.
func WriteJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// PrintLines prints each line of text after prefix, without control characters.
func PrintLines(w io.Writer, prefix, text string) {
	for line := range strings.Lines(text) {
		fmt.Fprintln(w, prefix+display.Clean(strings.TrimSuffix(line, "\n")))
	}
}

// NonNil returns ts, or an empty slice if ts is nil, so that a list never encodes as JSON null.
func NonNil[T any](ts []T) []T {
	if ts == nil {
		return []T{}
	}
	return ts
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
		return "in " + display.Remaining(-d)
	case d < time.Second:
		return "now"
	}
	return display.ShortDuration(d) + " ago"
}

// OrDash returns s without control characters, or a dash if it is empty.
func OrDash(s string) string { return cmp.Or(display.Clean(s), "-") }

// PrintProgressHint prints the command that shows the progress of an asynchronous
// operation.
func (a *App) PrintProgressHint(kind api.Subject, name string) {
	fmt.Fprintf(a.Stderr, "follow progress: %s\n", explainCommand(kind, display.Clean(name)))
}

func explainCommand(kind api.Subject, name string) string {
	nouns := map[api.Subject]string{api.SubjectDisk: "disk", api.SubjectPlacement: "module"}
	return "muster " + cmp.Or(nouns[kind], "machine") + " explain " + name
}

// YesNo returns "yes" or "no".
func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// PrintSecret prints a one-time secret by itself on stdout, and its description on stderr. With JSON or
// YAML output it prints v instead. If the secret cannot be written, the error begins with lostMessage
// and has the hint lostHint.
func (a *App) PrintSecret(v any, secret, description, lostMessage, lostHint string) error {
	var writeErr error
	err := a.PrintResult(v, func(w io.Writer) {
		fmt.Fprintln(a.Stderr, description)
		_, writeErr = fmt.Fprintln(w, secret)
	})
	if err = errors.Join(err, writeErr); err != nil {
		return WithHint(fmt.Errorf("%s: %w", lostMessage, err), lostHint)
	}
	return nil
}

// PrintHiddenCount prints how many decommissioned objects a list omits. singularNoun is the singular
// noun for them.
func (a *App) PrintHiddenCount(n int, singularNoun string) {
	if n > 0 {
		fmt.Fprintf(a.Stderr, "%s not shown; use --all to include decommissioned ones\n", api.Count(n, singularNoun))
	}
}

// FormatElapsed returns the duration between the two times. If until is nil, the duration ends now.
func (a *App) FormatElapsed(since time.Time, until *time.Time) string {
	if until == nil {
		return display.ShortDuration(a.Now().Sub(since)) + " so far"
	}
	return display.ShortDuration(until.Sub(since))
}

// outputFormats are the values of --output.
var outputFormats = []string{"table", "wide", "json", "yaml", "name", "csv"}

// Structured reports whether the output format is JSON or YAML.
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
