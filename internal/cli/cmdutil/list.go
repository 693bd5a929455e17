package cmdutil

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"
)

// A List describes a command that prints a table with one row for each item, or the items themselves
// as JSON or YAML.
type List[T any] struct {
	// Fetch returns the items, given the command's arguments. Only Run needs it.
	Fetch func(ctx context.Context, f Fleet, args []string) ([]T, error)
	// Columns are the headings. Those of Wide follow them with --output wide.
	Columns, Wide []string
	// Row returns a Cell value for each of Columns and Wide.
	Row func(T) []any
	// Empty, if set, is printed to standard error in place of a table without rows.
	Empty string
	// Notes, if set, prints what is to be said about an item, below the table.
	Notes func(io.Writer, T)
}

// Run returns the RunE of a command that fetches and prints the list.
func (l List[T]) Run(a *App) func(*cobra.Command, []string) error {
	return a.WithClient(func(c *cobra.Command, f Fleet, args []string) error {
		items, err := l.Fetch(c.Context(), f, args)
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

// PrintTable prints the table of items, whatever the output format.
func (l List[T]) PrintTable(a *App, w io.Writer, items []T) {
	if len(items) == 0 && l.Empty != "" {
		fmt.Fprintln(a.Stderr, l.Empty)
		return
	}
	header := l.Columns
	if a.Output == "wide" {
		header = slices.Concat(l.Columns, l.Wide)
	}
	a.PrintTable(w, header, Rows(items, l.Row))
	if l.Notes != nil {
		for _, item := range items {
			l.Notes(w, item)
		}
	}
}
