package store

import (
	"fmt"
	"strings"
)

// many is a statement that handles several rows or keys at once, prepared in one
// variant per batch size. Round trips cost more than rows, especially over a network.
type many [len(atOnce)]*query

// atOnce lists the batch sizes in descending order. A remainder uses the next smaller
// size.
var atOnce = [...]int{maxBatchRows, 10, 6, 3, 1}

// maxBatchRows is the most rows that one batch statement handles.
const maxBatchRows = 100

// defineMany defines a batch statement. text returns the SQL for n rows.
func defineMany(name string, text func(n int) string) *many {
	m := new(many)
	for i, n := range atOnce {
		m[i] = define(fmt.Sprintf("%s-%d", name, n), text(n))
	}
	return m
}

// rows returns the placeholders for n rows of values. casts gives the column types
// where the database cannot infer them, as in a joined VALUES list.
func rows(n, columns int, casts ...string) string {
	b := new(strings.Builder)
	for i := range n * columns {
		switch c := i % columns; {
		case i == 0:
			b.WriteString("(")
		case c == 0:
			b.WriteString("), (")
		default:
			b.WriteString(", ")
		}
		if len(casts) > 0 {
			fmt.Fprintf(b, "CAST($%d AS %s)", i+1, casts[i%columns])
		} else {
			fmt.Fprintf(b, "$%d", i+1)
		}
	}
	return b.String() + ")"
}

// parts splits args into batches and calls run with each batch and its statement.
func (m *many) parts(columns int, args []any, run func(q *query, args []any) error) error {
	for i, n := range atOnce {
		for n *= columns; len(args) >= n; args = args[n:] {
			if err := run(m[i], args[:n]); err != nil {
				return err
			}
		}
	}
	return nil
}

// execRows executes a batch statement. args holds the rows' values in row-major order.
func (t *dbTx) execRows(m *many, columns int, args []any) (changed int64, err error) {
	err = m.parts(columns, args, func(q *query, part []any) error {
		n, err := t.exec(q, part...)
		changed += n
		return err
	})
	return changed, err
}

// eachOf runs a batch query for keys and calls f for each result row.
func (t *dbTx) eachOf(m *many, keys []any, f func(scan func(...any) error) error) error {
	return m.parts(1, keys, func(q *query, part []any) error { return t.each(q, part, f) })
}
