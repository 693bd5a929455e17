package db

import (
	"context"
	"encoding/json"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// This file records which rows each commit wrote, so that a cache of the fleet reads only those rows
// again. The audit log cannot provide that, because agents' reports are not audited. The rows' keys
// are derived from the SQL statements, so that no code that writes can forget to record them.

// watchedTables lists the tables whose writes are recorded, with the columns that may identify their rows.
// Add a table here if it has rows for every node and the planner reads it.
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

// RecentKeys is about how many row keys the table recent_writes retains. A cache that is further
// behind must read everything again.
const RecentKeys = 50_000

// pruneStep is the number of row keys that are recorded between two deletions of old records.
const pruneStep = 1000

var (
	addWriteQuery = Define("recent-writes/add", `
INSERT INTO recent_writes (number, changed, row_keys)
VALUES ((SELECT COALESCE(max(number), 0) FROM recent_writes) + $1, $2, $3)
RETURNING number`)
	pruneWritesQuery   = Define("recent-writes/prune", `DELETE FROM recent_writes WHERE number < $1`)
	writesFromQuery    = Define("recent-writes/from", `SELECT number, changed, row_keys FROM recent_writes WHERE number >= $1 ORDER BY number`)
	lastWriteQuery     = Define("recent-writes/last", `SELECT number, row_keys FROM recent_writes WHERE number = (SELECT max(number) FROM recent_writes)`)
	writePositionQuery = Define("recent-writes/position", `SELECT COALESCE(max(number), 0) FROM recent_writes`)
)

// RowKeys holds the keys of written rows by "TABLE.COLUMN". The column is empty if a statement
// may have written any row of the table. Keys may repeat.
type RowKeys map[string][]string

// With returns the keys of both k and more. It may modify k.
func (k RowKeys) With(more RowKeys) RowKeys {
	if k == nil {
		k = RowKeys{}
	}
	for name, keys := range more {
		k[name] = append(k[name], keys...)
	}
	return k
}

// WrittenKeys returns the keys of the rows that t, and the transactions that share its commit, have written.
func (t *Tx) WrittenKeys() RowKeys { return RowKeys{}.With(t.conn.written) }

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

// findEffect determines from a statement's SQL which rows of a watched table it writes. It recognizes
// an INSERT with VALUES, and an UPDATE or DELETE whose condition begins with a key column. It assumes
// that any other write to a watched table concerns every row.
func findEffect(text string) writeEffect {
	text = strings.Join(strings.Fields(text), " ")
	write := writePattern.FindStringSubmatch(text)
	if write == nil {
		return writeEffect{}
	}
	verb, table := write[1], write[2]
	keys, watched := watchedTables[table]
	if !watched {
		return writeEffect{}
	}
	e := writeEffect{table: table}
	if verb == "INSERT INTO" {
		e.column, e.args = insertedKeys(text, keys)
		return e
	}
	// Remove everything in parentheses, so that the WHERE clause of a subquery is not mistaken for the
	// statement's own.
	for innermostPattern.MatchString(text) {
		text = innermostPattern.ReplaceAllString(text, "_")
	}
	where := wherePattern.FindStringSubmatch(text)
	if where != nil && slices.Contains(keys, where[1]) && !strings.Contains(text, " OR ") {
		n, _ := strconv.Atoi(where[2]) // the pattern matches only digits
		e.column, e.args = where[1], []int{n - 1}
	}
	return e
}

// insertedKeys returns the first of the key columns that the INSERT in text sets, and for each row the
// index of the argument that holds that column's value. It returns "" if it cannot tell.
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
		if !isArg {
			return "", nil
		}
		n, err := strconv.Atoi(number)
		if err != nil {
			return "", nil
		}
		args = append(args, n-1)
	}
	return keys[k], args
}

// noteWrite records the keys of the rows that a statement writes. If the statement is later rolled
// back, the keys stay recorded, which only makes caches read those rows again.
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
	wholeTable := e.table + "."
	if e.column == "" {
		c.written[wholeTable] = nil
	}
	name := e.table + "." + e.column
	for _, i := range e.args {
		if key, isText := args[i].(string); isText {
			c.written[name] = append(c.written[name], key)
		} else {
			c.written[wholeTable] = nil
		}
	}
}

// saveRecentWrite adds a row for the current commit to recent_writes. hasChanges is false if the commit
// wrote only bookkeeping, such as last-seen times. Such a commit gets no row, unless it wrote to one of
// watchedTables.
//
// The new row's number is the previous row's plus the count of keys in written, so the difference of two
// numbers tells about how many keys lie between them. Write transactions run one at a time, so the
// numbers follow the order of commits.
func saveRecentWrite(t *Tx, written RowKeys, hasChanges bool) error {
	if !hasChanges && len(written) == 0 {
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
	if _, err := t.Get(addWriteQuery, []any{count, hasChanges, string(text)}, &number); err != nil {
		return err
	}
	crossedStep := number/pruneStep != (number-count)/pruneStep
	if number > RecentKeys && crossedStep {
		_, err = t.Exec(pruneWritesQuery, number-RecentKeys)
	}
	return err
}

// A WriteMark identifies a commit in the table recent_writes. The zero value precedes all commits.
type WriteMark struct {
	Position int64
	keys     string // distinguishes the commit from another that got the same position after a failover
}

// Writes describes what all processes have committed to the database after a given WriteMark.
type Writes struct {
	Mark    WriteMark // the last commit
	Unknown bool      // the commits are no longer recorded, so anything may have changed
	Changed bool      // at least one commit wrote more than last-seen times and the like; see Tx.LastSeenOnly
	Keys    RowKeys
}

// FindWritesAfter returns the commits that follow mark in r's snapshot.
func FindWritesAfter(r *ReadTx, mark WriteMark) (w Writes, err error) {
	var last WriteMark
	if _, err := r.Get(lastWriteQuery, nil, &last.Position, &last.keys); err != nil {
		return Writes{Mark: last}, err
	}
	if last == mark {
		return Writes{Mark: last}, nil
	}
	w = Writes{Mark: last, Unknown: true, Keys: RowKeys{}}
	if mark.Position == 0 || last.Position-mark.Position > RecentKeys {
		return w, nil
	}
	err = r.Each(writesFromQuery, []any{mark.Position}, func(scan Scan) error {
		var row WriteMark
		var changed bool
		if err := scan(&row.Position, &changed, &row.keys); err != nil {
			return err
		}
		if w.Unknown {
			// The first row must be the commit that mark identifies. Otherwise that commit was pruned or
			// lost in a failover, and the later rows may not cover every write since.
			w.Unknown = row != mark
			return nil
		}
		var written RowKeys
		if err := json.Unmarshal([]byte(row.keys), &written); err != nil {
			return err
		}
		w.Keys = w.Keys.With(written)
		w.Changed = w.Changed || changed
		return nil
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
