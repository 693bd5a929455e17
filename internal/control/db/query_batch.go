package db

import (
	"fmt"
	"strings"
)

// BatchQuery is a statement that handles several rows or keys at once, to save round trips to the
// database. It holds one variant of the statement for each of batchSizes.
type BatchQuery [len(batchSizes)]*Query

// batchSizes lists the batch sizes in descending order. Rows that do not fill a batch of one size
// are sent in batches of the smaller sizes.
var batchSizes = [...]int{MaxBatchRows, 10, 6, 3, 1}

// MaxBatchRows is the most rows that one batch statement handles.
const MaxBatchRows = 100

// DefineBatch defines a batch statement. The function text must return its SQL for n rows.
func DefineBatch(name string, text func(n int) string) *BatchQuery {
	m := new(BatchQuery)
	for i, n := range batchSizes {
		m[i] = Define(fmt.Sprintf("%s-%d", name, n), text(n))
	}
	return m
}

// ValuesList returns the placeholders for n rows of values, such as "($1, $2), ($3, $4)". Pass the
// SQL type of each column in casts if the database cannot infer the types, as in a joined VALUES list.
func ValuesList(n, columns int, casts ...string) string {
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

// forEachBatch splits args into batches and calls run with each batch and its statement.
func (m *BatchQuery) forEachBatch(columns int, args []any, run func(q *Query, args []any) error) error {
	for i, n := range batchSizes {
		size := n * columns
		for len(args) >= size {
			if err := run(m[i], args[:size]); err != nil {
				return err
			}
			args = args[size:]
		}
	}
	return nil
}

// ExecBatch executes a batch statement. args holds the rows' values in row-major order.
func (t *Tx) ExecBatch(m *BatchQuery, columns int, args []any) (changed int64, err error) {
	err = m.forEachBatch(columns, args, func(q *Query, part []any) error {
		n, err := t.Exec(q, part...)
		changed += n
		return err
	})
	return changed, err
}

// EachBatch runs a batch query for keys and calls f for each result row.
func (t *Tx) EachBatch(m *BatchQuery, keys []any, f func(scan Scan) error) error {
	return m.forEachBatch(1, keys, func(q *Query, part []any) error { return t.Each(q, part, f) })
}

// EachBatch runs a batch query for keys and calls f for each result row.
func (r *ReadTx) EachBatch(m *BatchQuery, keys []any, f func(scan Scan) error) error {
	return m.forEachBatch(1, keys, func(q *Query, part []any) error { return r.Each(q, part, f) })
}

// DefineLookup defines a batch query for a set of keys. The SQL in the argument text has one %s,
// which stands for the parenthesized list of keys, as in "WHERE id IN %s".
func DefineLookup(name, text string) *BatchQuery {
	return DefineBatch(name, func(n int) string { return strings.Replace(text, "%s", ValuesList(1, n), 1) })
}
