package db

import (
	"context"
	"encoding/json"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// This file records which rows each commit wrote, so that a cache of the fleet reads only those again.
// The audit log cannot tell, because agents' reports are not audited. The keys are derived from the
// statements, so that no writer can forget them.

// watchedTables lists the tables whose writes are recorded, with the columns that may identify their rows.
var watchedTables = map[string][]string{
	"nodes":             {"node_id", "server_uuid"},
	"registrations":     {"server_uuid"},
	"sysinfos":          {"server_uuid"},
	"boot_records":      {"mac"},
	"disks":             {"node_id", "disk_id"},
	"disk_health":       {"node_id"},
	"declarations":      {"node_id"},
	"own_declarations":  {"node_id"},
	"node_commands":     {"node_id"},
	"node_links":        {"node_id"},
	"node_mirrors":      {"node_id"},
	"node_reports":      {"node_id"},
	"foreign_workloads": {"server_uuid"},
	"images":            nil,
}

// RecentKeys is about how many keys are kept. A reader that is further behind reads everything.
const RecentKeys = 50_000

const pruneStep = 1000 // keys between two deletions

var (
	addWriteQuery = Define("recent-writes/add", `
INSERT INTO recent_writes (number, changed, row_keys) VALUES ((SELECT COALESCE(max(number), 0) FROM recent_writes) + $1, $2, $3) RETURNING number`)
	pruneWritesQuery   = Define("recent-writes/prune", `DELETE FROM recent_writes WHERE number < $1`)
	writesFromQuery    = Define("recent-writes/from", `SELECT number, changed, row_keys FROM recent_writes WHERE number >= $1 ORDER BY number`)
	lastWriteQuery     = Define("recent-writes/last", `SELECT number, row_keys FROM recent_writes WHERE number = (SELECT max(number) FROM recent_writes)`)
	writePositionQuery = Define("recent-writes/position", `SELECT COALESCE(max(number), 0) FROM recent_writes`)
)

// RowKeys holds the keys of written rows by "TABLE.COLUMN". The column is empty if a statement
// may have written any row of the table. Keys may repeat.
type RowKeys map[string][]string

// A writeEffect says which rows of a watched table a statement writes.
type writeEffect struct {
	table, column string // table is empty for other statements
	args          []int  // indexes of the arguments that are values of column
}

var (
	writePattern     = regexp.MustCompile(`\b(INSERT INTO|UPDATE|DELETE FROM) (\w+)`)
	insertPattern    = regexp.MustCompile(`^INSERT INTO \w+ \(([^()]*)\) VALUES \(([^()]*(?:\), \([^()]*)*)\)(?: ON CONFLICT | RETURNING |$)`)
	wherePattern     = regexp.MustCompile(` WHERE (\w+) = \$(\d+)(?: AND | RETURNING |$)`)
	innermostPattern = regexp.MustCompile(`\([^()]*\)`)
)

// findEffect recognizes an INSERT of values, and an UPDATE or DELETE whose condition begins with a key.
// It assumes that any other write to a watched table concerns every row.
func findEffect(text string) writeEffect {
	text = strings.Join(strings.Fields(text), " ")
	write := writePattern.FindStringSubmatch(text)
	if write == nil {
		return writeEffect{}
	}
	keys, watched := watchedTables[write[2]]
	if !watched {
		return writeEffect{}
	}
	e := writeEffect{table: write[2]}
	if write[1] == "INSERT INTO" {
		e.column, e.args = insertedKeys(text, keys)
		return e
	}
	for innermostPattern.MatchString(text) {
		text = innermostPattern.ReplaceAllString(text, "_")
	}
	if where := wherePattern.FindStringSubmatch(text); where != nil && slices.Contains(keys, where[1]) && !strings.Contains(text, " OR ") {
		n, _ := strconv.Atoi(where[2]) // it has only digits
		e.column, e.args = where[1], []int{n - 1}
	}
	return e
}

// insertedKeys returns the first of keys that an INSERT sets, and the arguments that it is set to.
func insertedKeys(text string, keys []string) (column string, args []int) {
	insert := insertPattern.FindStringSubmatch(text)
	if insert == nil {
		return "", nil
	}
	columns := strings.Split(insert[1], ", ")
	k := slices.IndexFunc(keys, func(key string) bool { return slices.Contains(columns, key) })
	if k < 0 {
		return "", nil
	}
	for row := range strings.SplitSeq(insert[2], "), (") {
		values := strings.Split(row, ", ")
		if len(values) != len(columns) {
			return "", nil
		}
		number, isArg := strings.CutPrefix(values[slices.Index(columns, keys[k])], "$")
		n, err := strconv.Atoi(number)
		if !isArg || err != nil {
			return "", nil
		}
		args = append(args, n-1)
	}
	return keys[k], args
}

// noteWrite records the rows that a statement writes. Those of a job that is rolled back stay
// recorded, which only costs a read.
func (c *writeConn) noteWrite(q *Query, args []any) {
	e, known := c.effects[q]
	if !known {
		e = findEffect(q.Text)
		c.effects[q] = e
	}
	if e.table == "" {
		return
	}
	if c.written == nil {
		c.written = RowKeys{}
	}
	if e.column == "" {
		c.written[e.table+"."] = nil
	}
	name := e.table + "." + e.column
	for _, i := range e.args {
		if key, isText := args[i].(string); isText {
			c.written[name] = append(c.written[name], key)
		} else {
			c.written[e.table+"."] = nil
		}
	}
}

// saveRecentWrite records a commit, unless it is bookkeeping in tables that are not watched. Writers
// take turns, so the numbers follow the order of commits.
func saveRecentWrite(t *Tx, written RowKeys, changed bool) error {
	if !changed && len(written) == 0 {
		return nil
	}
	var count, number int64
	for name, keys := range written {
		slices.Sort(keys)
		written[name] = slices.Compact(keys)
		count += int64(len(written[name]))
	}
	count = max(count, 1)
	text, err := json.Marshal(written)
	if err != nil {
		return err
	}
	if _, err := t.Get(addWriteQuery, []any{count, changed, string(text)}, &number); err != nil {
		return err
	}
	if number > RecentKeys && number/pruneStep != (number-count)/pruneStep {
		_, err = t.Exec(pruneWritesQuery, number-RecentKeys)
	}
	return err
}

// A WriteMark identifies a commit. The zero value precedes all.
type WriteMark struct {
	Position int64
	keys     string // tells it from a commit that got the same position after a failover
}

// Writes describes the commits of all processes since a mark.
type Writes struct {
	Mark    WriteMark // the last of them
	Unknown bool      // they are no longer recorded, so anything may have changed
	Changed bool      // one of them was more than bookkeeping; see Tx.LastSeenOnly
	Keys    RowKeys
}

// FindWritesAfter returns the commits that follow mark in r's snapshot.
func FindWritesAfter(r *ReadTx, mark WriteMark) (w Writes, err error) {
	var last WriteMark
	if _, err := r.Get(lastWriteQuery, nil, &last.Position, &last.keys); err != nil || last == mark {
		return Writes{Mark: last}, err
	}
	if w = (Writes{Mark: last, Unknown: true, Keys: RowKeys{}}); mark.Position == 0 || last.Position-mark.Position > RecentKeys {
		return w, nil
	}
	err = r.Each(writesFromQuery, []any{mark.Position}, func(scan Scan) error {
		var row WriteMark
		var changed bool
		if err := scan(&row.Position, &changed, &row.keys); err != nil || w.Unknown {
			w.Unknown = row != mark
			return err
		}
		var written RowKeys
		err := json.Unmarshal([]byte(row.keys), &written)
		for name, keys := range written {
			w.Keys[name] = append(w.Keys[name], keys...)
		}
		w.Changed = w.Changed || changed
		return err
	})
	return w, err
}

// WritePosition returns the position of the last commit that FindWritesAfter would report.
func (d *DB) WritePosition(ctx context.Context) (int64, error) {
	return Load(ctx, d.Read, "reading the position of the last write", func(r *ReadTx) (position int64, err error) {
		_, err = r.Get(writePositionQuery, nil, &position)
		return position, err
	})
}
