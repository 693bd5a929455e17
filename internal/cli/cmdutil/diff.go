package cmdutil

import (
	"fmt"
	"io"
	"strings"

	textdiff "github.com/rogpeppe/go-internal/diff"

	"muster.internal/api"
)

// maxAddedLines is how many lines a new object's field may have and still be printed. For a longer
// field, such as a module's script, only the number of lines is printed.
const maxAddedLines = 20

// PrintChanges prints the changes like a diff: one line for each added (+), removed (-) or
// changed (~) object, followed by its changed fields.
func (a *App) PrintChanges(w io.Writer, changes []api.ObjectChange) {
	line := func(color Style, format string, args ...any) {
		fmt.Fprintln(w, a.Colorize(color, fmt.Sprintf(format, args...)))
	}
	for _, c := range changes {
		title := strings.TrimSpace(string(c.Kind) + " " + c.Name)
		switch c.Change {
		case api.ObjectAdded:
			line(Green, "+ %s", title)
		case api.ObjectRemoved:
			line(Red, "- %s", title)
		default:
			line(Yellow, "~ %s", title)
		}
		for _, f := range c.Fields {
			length := strings.Count(strings.TrimSuffix(f.To, "\n"), "\n") + 1
			switch {
			case c.Change == api.ObjectAdded && length > maxAddedLines:
				line(Yellow, "    ~ %s:", f.Field)
				line(Green, "        + (%d lines; -o json shows them)", length)
			case strings.Contains(f.From+f.To, "\n"):
				line(Yellow, "    ~ %s:", f.Field)
				a.PrintChangedLines(w, "        ", f.From, f.To)
			case f.From == "":
				line(Green, "    + %s: %s", f.Field, f.To)
			case f.To == "":
				line(Red, "    - %s: %s", f.Field, f.From)
			default:
				line(Yellow, "    ~ %s: %s → %s", f.Field, f.From, f.To)
			}
		}
	}
}

// PrintChangedLines prints the lines that differ between two texts, each after indent and a sign. Three dots
// stand for the unchanged lines between two changes.
func (a *App) PrintChangedLines(w io.Writer, indent, from, to string) {
	const headerLines = 3 // the command and the two file names
	unified := strings.Split(string(textdiff.Diff("", []byte(from), "", []byte(to))), "\n")
	// A missing final newline is worth a line only if it is part of the change.
	changesNewline := from != "" && to != "" && strings.HasSuffix(from, "\n") != strings.HasSuffix(to, "\n")
	hasPrinted, hasGap := false, false
	for _, text := range unified[min(headerLines, len(unified)):] {
		var color Style
		switch {
		case strings.HasPrefix(text, "+"):
			color = Green
		case strings.HasPrefix(text, "-"):
			color = Red
		case !strings.HasPrefix(text, `\`):
			hasGap = hasPrinted
			continue
		case changesNewline:
			text = `\no newline at the end`
		default:
			continue
		}
		if hasGap {
			fmt.Fprintln(w, indent+"...")
		}
		fmt.Fprintln(w, a.Colorize(color, indent+text[:1]+" "+strings.ReplaceAll(text[1:], "\t", "    ")))
		hasPrinted, hasGap = true, false
	}
}
