package store

import (
	"fmt"
	"strings"
)

// A many is one statement for several rows, or for several keys, at once: it is
// the statements and their answers, not the rows, that cost time, above all over
// a network. There is one of it for each of atOnce.
type many [len(atOnce)]*query

// atOnce are how many rows are written, or keys looked for, by one statement. What
// is left over goes by the next smaller.
var atOnce = [...]int{maxBatchRows, 10, 6, 3, 1}

// maxBatchRows is the most rows that one batch statement handles.
const maxBatchRows = 100

// defineMany defines what text makes of each number of rows.
func defineMany(name string, text func(n int) string) *many {
	m := new(many)
	for i, n := range atOnce {
		m[i] = define(fmt.Sprintf("%s-%d", name, n), text(n))
	}
	return m
}

// rows spells n rows of arguments. Where no column says what they are, as in a
// list that is joined, casts does.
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

// parts runs a statement for all of args, some rows at once.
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

// execRows is exec for rows of so many columns, one after another in args.
func (t *dbTx) execRows(m *many, columns int, args []any) (changed int64, err error) {
	err = m.parts(columns, args, func(q *query, part []any) error {
		n, err := t.exec(q, part...)
		changed += n
		return err
	})
	return changed, err
}

// eachOf is each for keys.
func (t *dbTx) eachOf(m *many, keys []any, f func(scan func(...any) error) error) error {
	return m.parts(1, keys, func(q *query, part []any) error { return t.each(q, part, f) })
}
