package db

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"muster.internal/api"
)

// A List is a statement that is read in pages, by keyset: a cursor holds the sort key of
// the last row, so a page costs the same wherever it starts, and is not shifted by rows
// that are added or removed.
type List struct {
	Name       string
	Select     string // SELECT and FROM, without WHERE
	Key        []Key  // unique, immutable and indexed
	Descending bool
	// Within is the SQL condition that hides rows from an operator who may see only some nodes, such
	// as "node_id IN " + LimitedNodes. It is added to the query if the context has a Limit. Every
	// list that such an operator can read must set it.
	Within string

	statements sync.Map // *Query by text: one for each combination of filters in use
}

// A Key is one column of a list's sort key.
type Key struct {
	column  string
	integer bool
}

// TextKey returns a key column of type text.
func TextKey(column string) Key { return Key{column: column} }

// IntKey returns a key column of type bigint.
func IntKey(column string) Key { return Key{column, true} }

// DefineList passes the SQL for an unfiltered page of l to Define, so that a test can prepare it. It
// returns l.
func DefineList(l *List) *List {
	q := l.Page(api.Paging{})
	q.seek(make([]any, len(l.Key))) // include the condition for a cursor; its values do not matter
	Define(l.Name, q.text())
	return l
}

// A PageQuery selects one page of a list. Its methods add conditions, whose SQL must be constant and
// number its placeholders from $1. An invalid page size, cursor or filter is reported later, by
// ReadPage.
type PageQuery struct {
	list       *List
	limit      int
	conditions []string
	args       []any
	ifEmpty    []func(Querier) error // checks that run if the page is empty; see EqualReference
	err        error
}

// Page starts a query for the page that p selects.
func (l *List) Page(p api.Paging) *PageQuery {
	q := &PageQuery{list: l}
	if q.limit, q.err = PageSize(p); q.err != nil {
		return q
	}
	if p.After == "" {
		return q
	}
	var key []any
	if key, q.err = DecodeCursor(l.Name, l.Key, p.After); q.err != nil {
		return q
	}
	q.seek(key)
	return q
}

// PageSize returns the number of items on a full page.
func PageSize(p api.Paging) (int, error) {
	if p.Limit < 0 || p.Limit > api.MaxPageSize {
		return 0, api.Invalid("limit", "is %d; it must be between 1 and %d", p.Limit, api.MaxPageSize)
	}
	return cmp.Or(p.Limit, api.DefaultPageSize), nil
}

func (l *List) keyColumns() string {
	columns := make([]string, len(l.Key))
	for i, k := range l.Key {
		columns[i] = k.column
	}
	return strings.Join(columns, ", ")
}

// seek restricts the query to the rows that follow key in the list's order.
func (q *PageQuery) seek(key []any) {
	operator := ">"
	if q.list.Descending {
		operator = "<"
	}
	q.Where("("+q.list.keyColumns()+") "+operator+" "+ValuesList(1, len(key)), key...)
}

// text returns the query's SQL. It selects the key columns before those of the list's Select, and
// takes the row limit as its last argument.
func (q *PageQuery) text() string {
	text := "SELECT " + q.list.keyColumns() + "," + strings.TrimPrefix(strings.TrimSpace(q.list.Select), "SELECT")
	if len(q.conditions) > 0 {
		text += " WHERE " + strings.Join(q.conditions, " AND ")
	}
	direction := ""
	if q.list.Descending {
		direction = " DESC"
	}
	// Order by position, because a key's name is ambiguous if the list's Select has that column too.
	positions := make([]string, len(q.list.Key))
	for i := range positions {
		positions[i] = strconv.Itoa(i+1) + direction
	}
	return fmt.Sprintf("%s ORDER BY %s LIMIT $%d", text, strings.Join(positions, ", "), len(q.args)+1)
}

var placeholderPattern = regexp.MustCompile(`\$\d+`)

// Where adds a condition. It renumbers the condition's placeholders to follow the earlier arguments.
func (q *PageQuery) Where(condition string, args ...any) {
	q.conditions = append(q.conditions, "("+placeholderPattern.ReplaceAllStringFunc(condition, func(p string) string {
		n, _ := strconv.Atoi(p[1:])
		return "$" + strconv.Itoa(len(q.args)+n)
	})+")")
	q.args = append(q.args, args...)
}

// WhereIf adds a condition if enabled is set.
func (q *PageQuery) WhereIf(enabled bool, condition string, args ...any) {
	if enabled {
		q.Where(condition, args...)
	}
}

// Equal requires column to equal value, unless value is empty.
func (q *PageQuery) Equal(column, value string) { q.WhereIf(value != "", column+" = $1", value) }

// EqualOneOf is like Equal, but makes the query fail unless value is empty or one of allowed. field is
// the name of the filter in that error.
func EqualOneOf[S ~string](q *PageQuery, field, column string, value S, allowed []S) {
	if value != "" {
		q.err = cmp.Or(q.err, api.OneOf(field, value, allowed))
	}
	q.Equal(column, string(value))
}

var likeEscaper = strings.NewReplacer(`\`, `\\`, `%`, `\%`, `_`, `\_`)

// Search requires one of the columns to contain text, ignoring the case of ASCII letters.
func (q *PageQuery) Search(text string, columns ...string) {
	matches := make([]string, len(columns))
	for i, c := range columns {
		matches[i] = "lower(" + c + `) LIKE lower($1) ESCAPE '\'`
	}
	q.WhereIf(text != "", strings.Join(matches, " OR "), "%"+likeEscaper.Replace(text)+"%")
}

// Named selects the rows that match a name typed by an operator, ignoring case. The arguments names and
// ids list columns. A row matches if the typed name equals one of its name columns, or is a prefix or
// the last api.ShortIDLength characters of one of its ID columns, as in api.MatchesID. Named does
// nothing if the typed name is empty.
func (q *PageQuery) Named(name string, names []string, ids ...string) {
	if name == "" {
		return
	}
	name = strings.TrimSpace(name)
	var matches []string
	for _, c := range names {
		matches = append(matches, c+" <> '' AND lower("+c+") = lower($1)")
	}
	if len(name) >= api.MinIDPrefix {
		for _, c := range ids {
			matches = append(matches, "substr("+c+", 1, length($1)) = lower($1)")
			if len(name) == api.ShortIDLength {
				matches = append(matches, "substr("+c+", length("+c+") - length($1) + 1) = lower($1)")
			}
		}
	}
	q.Where(strings.Join(matches, " OR "), name)
}

// A Reference describes a kind of object that a filter can name, so that a misspelled name gives an
// error instead of an empty page.
type Reference struct {
	Missing string // format of the error; its arguments are the name and a list of existing names
	Exists  *Query // selects a row if the name in $1 exists
	List    *Query // selects existing names to suggest
}

// EqualReference is like Equal for a value that names an object. If the page is empty and the
// object does not exist, that is a CodeNotFound problem.
func (q *PageQuery) EqualReference(column, name string, to *Reference) {
	q.Equal(column, name)
	if name != "" {
		q.ifEmpty = append(q.ifEmpty, func(from Querier) error { return to.check(from, name) })
	}
}

// check returns a CodeNotFound problem if no object has the name.
func (r *Reference) check(from Querier, name string) error {
	found, err := from.Get(r.Exists, []any{name}, new(int))
	if err != nil {
		return err
	}
	if found {
		return nil
	}
	names, err := Select[string](from, r.List)
	if err != nil {
		return err
	}
	return api.Problemf(api.CodeNotFound, r.Missing, name, api.ListSome(names))
}

// ReadSelectedPage is like ReadPage, but returns only the items for which selected[id(item)] is true.
// A nil map selects all items.
func ReadSelectedPage[T any](from Querier, q *PageQuery, scanRow func(scan Scan) (T, error),
	selected map[string]bool, id func(T) string) (api.Page[T], error) {
	if selected == nil {
		return ReadPage(from, q, scanRow)
	}
	return readPage(from, q, math.MaxInt32, scanRow, func(item T) bool { return selected[id(item)] })
}

// ReadPage runs q. scanRow reads the columns of the list's Select.
func ReadPage[T any](from Querier, q *PageQuery, scanRow func(scan Scan) (T, error)) (api.Page[T], error) {
	return readPage(from, q, q.limit+1, scanRow, nil) // one extra row tells whether another page follows
}

// readPage reads at most maxRows rows, and returns a page of the items for which the function keep
// returns true. If keep is nil, all items are kept.
func readPage[T any](from Querier, q *PageQuery, maxRows int, scanRow func(scan Scan) (T, error), keep func(T) bool) (api.Page[T], error) {
	if q.err != nil {
		return api.Page[T]{}, q.err
	}
	if limit := LimitOfRead(from); limit != nil {
		// The operator may see only some nodes. Add that condition to a copy, so that q stays usable for
		// a retry. The copy omits the checks in ifEmpty, whose errors would name objects that the
		// operator may not see.
		q = &PageQuery{list: q.list, limit: q.limit, conditions: slices.Clip(q.conditions), args: slices.Clip(q.args)}
		q.WhereIf(q.list.Within != "", q.list.Within, limit.encoded)
	}
	l, text := q.list, q.text()
	statement, _ := l.statements.LoadOrStore(text, &Query{l.Name, text})
	// key receives the sort key of each row that is scanned, and becomes the cursor of the next page.
	key, dest := make([]any, len(l.Key)), make([]any, len(l.Key))
	for i := range key {
		dest[i] = &key[i]
	}
	page := api.Page[T]{Items: []T{}}
	err := from.Each(statement.(*Query), append(slices.Clip(q.args), maxRows), func(scan Scan) error {
		if len(page.Items) == q.limit {
			// A row follows the full page. If keep rejects all such rows, the next page will be empty.
			if page.Next == "" {
				page.Next = EncodeCursor(l.Name, key...)
			}
			return nil
		}
		item, err := scanRow(WithColumns(scan, dest...))
		if keep == nil || keep(item) {
			page.Items = append(page.Items, item)
		}
		return err
	})
	if err != nil {
		return page, err
	}
	if len(page.Items) == 0 {
		for _, check := range q.ifEmpty {
			if err := check(from); err != nil {
				return page, err
			}
		}
	}
	return page, nil
}

// QueryPage runs ReadPage by itself, for a caller that has nothing else to read. The argument name
// describes the operation, as in DB.Read.
func QueryPage[T any](ctx context.Context, d *DB, name string, q *PageQuery, scanRow func(scan Scan) (T, error)) (api.Page[T], error) {
	return Load(ctx, d.Read, name, func(r *ReadTx) (api.Page[T], error) { return ReadPage(r, q, scanRow) })
}

// ColumnOf calls the function value on each item, and returns the distinct results in the form that
// EachBatch takes as keys.
func ColumnOf[T any](items []T, value func(T) string) []any {
	keys, seen := make([]any, 0, len(items)), make(map[string]bool, len(items))
	for _, item := range items {
		if v := value(item); !seen[v] {
			seen[v] = true
			keys = append(keys, v)
		}
	}
	return keys
}

// EncodeCursor returns the cursor for the page after the row with the given sort key, which consists of
// strings and int64s. If the key is a single integer, the cursor is that number in decimal, so that
// clients can start at a sequence number of their choice. Any other cursor is opaque, and contains the
// list's name so that other lists reject it.
func EncodeCursor(list string, key ...any) string {
	if n, ok := key[0].(int64); ok && len(key) == 1 {
		return strconv.FormatInt(n, 10)
	}
	text := []byte(list)
	for _, k := range key {
		text = fmt.Appendf(text, "\x00%v", k)
	}
	return base64.RawURLEncoding.EncodeToString(text)
}

// DecodeCursor is the inverse of EncodeCursor. It returns a CodeInvalid problem if cursor
// does not belong to the list.
func DecodeCursor(list string, columns []Key, cursor string) ([]any, error) {
	invalid := api.Invalid("after", "%.40q is not a cursor of this list; use the next field of the previous page", cursor)
	parts := []string{cursor}
	if len(columns) > 1 || !columns[0].integer {
		text, err := base64.RawURLEncoding.DecodeString(cursor)
		if err != nil {
			return nil, invalid
		}
		rest, isOfList := strings.CutPrefix(string(text), list+"\x00")
		parts = strings.Split(rest, "\x00")
		if !isOfList || len(parts) != len(columns) {
			return nil, invalid
		}
	}
	key := make([]any, len(parts))
	for i, part := range parts {
		if columns[i].integer {
			n, err := strconv.ParseUint(part, 10, 63)
			if err != nil {
				return nil, invalid
			}
			key[i] = int64(n)
		} else if isStorableText(part) {
			key[i] = part
		} else {
			return nil, invalid
		}
	}
	return key, nil
}
