package store

import (
	"context"
	"database/sql/driver"
	"fmt"
	"reflect"

	lite "zombiezen.com/go/sqlite"
)

// An embedded conn is SQLite without database/sql around it: most statements of
// a transaction take a few microseconds, which are less than what the layers
// between would take. Contexts are not looked at: nothing but a lock is waited
// for, and that not for ever.
type embedded struct {
	db  *lite.Conn
	all []*lite.Stmt
	// idle are those that no cursor walks along: a statement may be asked for
	// again while its rows are read.
	idle map[*query][]*lite.Stmt
}

// openEmbedded opens a file or a database in memory by its URI, and sets it up.
func openEmbedded(uri string, pragmas []string) (*embedded, error) {
	db, err := lite.OpenConn(uri, lite.OpenReadWrite|lite.OpenURI)
	if err != nil {
		return nil, err
	}
	e := &embedded{db: db, idle: map[*query][]*lite.Stmt{}}
	db.SetBusyTimeout(busyTimeout)
	for _, p := range pragmas {
		if err := e.do(context.Background(), "PRAGMA "+p); err != nil {
			e.close()
			return nil, err
		}
	}
	return e, nil
}

func (e *embedded) do(_ context.Context, text string) error {
	st, _, err := e.db.PrepareTransient(text)
	if err != nil {
		return err
	}
	defer st.Finalize()
	for more := true; more && err == nil; {
		more, err = st.Step()
	}
	return err
}

// bound takes an idle statement, or prepares one, with its arguments.
func (e *embedded) bound(q *query, args []any) (*lite.Stmt, error) {
	var st *lite.Stmt
	if idle := e.idle[q]; len(idle) > 0 {
		st, e.idle[q] = idle[len(idle)-1], idle[:len(idle)-1]
	} else {
		var rest int
		var err error
		if st, rest, err = e.db.PrepareTransient((*sqlite)(nil).rewrite(q.text)); err != nil {
			return nil, fmt.Errorf("%s: %w", q.name, err)
		}
		if e.all = append(e.all, st); rest != 0 {
			return nil, fmt.Errorf("%s is more than one statement", q.name)
		}
	}
	if st.BindParamCount() != len(args) {
		return nil, fmt.Errorf("%s takes %d arguments, and was given %d", q.name, st.BindParamCount(), len(args))
	}
	for i, a := range args {
		if err := bind(st, i+1, a); err != nil {
			return nil, fmt.Errorf("%s: argument %d: %w", q.name, i+1, err)
		}
	}
	return st, nil
}

// free makes a statement idle. An error of its last step was told already.
func (e *embedded) free(q *query, st *lite.Stmt) {
	_ = st.Reset()
	e.idle[q] = append(e.idle[q], st)
}

func (e *embedded) exec(_ context.Context, q *query, args []any) (int64, error) {
	st, err := e.bound(q, args)
	if err != nil {
		return 0, err
	}
	defer e.free(q, st)
	for more := true; more && err == nil; {
		more, err = st.Step()
	}
	return int64(e.db.Changes()), err
}

func (e *embedded) rows(_ context.Context, q *query, args []any) (cursor, error) {
	st, err := e.bound(q, args)
	if err != nil {
		return nil, err
	}
	return &progress{e: e, q: q, st: st}, nil
}

func (e *embedded) close() {
	for _, st := range e.all {
		_ = st.Finalize()
	}
	_ = e.db.Close() // nothing is known to have been kept, and the file is opened anew
}

// A progress is a cursor of an embedded conn.
type progress struct {
	e   *embedded
	q   *query
	st  *lite.Stmt // nil once closed
	err error
}

func (w *progress) Next() bool {
	if w.st == nil || w.err != nil {
		return false
	}
	var more bool
	more, w.err = w.st.Step()
	return more
}

func (w *progress) Err() error { return w.err }

func (w *progress) Close() error {
	if w.st != nil {
		w.e.free(w.q, w.st)
		w.st = nil
	}
	return nil
}

func (w *progress) Scan(into ...any) error {
	if n := w.st.ColumnCount(); n != len(into) {
		return fmt.Errorf("%s has %d columns, and %d are read", w.q.name, n, len(into))
	}
	for i, d := range into {
		if err := assign(d, w.st, i); err != nil {
			return fmt.Errorf("%s: column %d: %w", w.q.name, i+1, err)
		}
	}
	return nil
}

// bind gives a statement an argument, in the types that database/sql would take.
func bind(st *lite.Stmt, i int, arg any) error {
	switch a := arg.(type) {
	case nil:
		st.BindNull(i)
	case string:
		st.BindText(i, a)
	case int64:
		st.BindInt64(i, a)
	case int:
		st.BindInt64(i, int64(a))
	case bool:
		st.BindBool(i, a)
	case []byte:
		if a == nil {
			st.BindNull(i)
		} else {
			st.BindBytes(i, a)
		}
	default:
		v, err := driver.DefaultParameterConverter.ConvertValue(arg)
		if err != nil {
			return err
		}
		switch v.(type) {
		case nil, string, int64, bool, []byte:
			return bind(st, i, v)
		}
		return fmt.Errorf("a %T cannot be kept", arg)
	}
	return nil
}

// assign reads a column into what dest points to. Like database/sql, it takes no
// NULL where there is no room for one, and no text for a number.
func assign(dest any, st *lite.Stmt, col int) error {
	kind := st.ColumnType(col)
	if d, ok := dest.(*[]byte); ok {
		*d = nil
		if kind != lite.TypeNull {
			*d = make([]byte, st.ColumnLen(col))
			st.ColumnBytes(col, *d)
		}
		return nil
	}
	switch kind {
	case lite.TypeText:
		if d, ok := dest.(*string); ok {
			*d = st.ColumnText(col)
			return nil
		}
	case lite.TypeInteger:
		switch d := dest.(type) {
		case *int64:
			*d = st.ColumnInt64(col)
			return nil
		case *int:
			*d = st.ColumnInt(col)
			return nil
		}
	}
	return assignTo(reflect.ValueOf(dest).Elem(), kind, st, col)
}

// assignTo is assign for types that are named, and for pointers, which stand for
// what may be NULL.
func assignTo(v reflect.Value, kind lite.ColumnType, st *lite.Stmt, col int) error {
	number := kind == lite.TypeInteger
	switch {
	case v.Kind() == reflect.Pointer && kind == lite.TypeNull:
		v.SetZero()
		return nil
	case v.Kind() == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		return assignTo(v.Elem(), kind, st, col)
	case v.Kind() == reflect.String && kind == lite.TypeText:
		v.SetString(st.ColumnText(col))
		return nil
	case v.Kind() == reflect.Bool && number:
		v.SetBool(st.ColumnInt64(col) != 0)
		return nil
	case v.CanInt() && number && !v.OverflowInt(st.ColumnInt64(col)):
		v.SetInt(st.ColumnInt64(col))
		return nil
	}
	return fmt.Errorf("a column of type %v cannot be read into a %s", kind, v.Type())
}
