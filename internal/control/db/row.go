package db

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"go/token"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"
)

// Scan copies the columns of the current row to dest, in order. It accepts what database/sql
// accepts, a *time.Time, a **time.Time for a column that may be NULL, and the results of JSON and
// Fields.
type Scan = func(dest ...any) error

// Fields returns a destination that takes all remaining columns, so it must be the last one. It copies
// each column to the exported field of the same name, ignoring case and underscores; use AS in the
// query where the names differ. A field that is a struct, a map or a list is decoded from JSON.
//
// A column without a field is an error. If T is an unexported or anonymous struct type, a field without
// a column is an error too. That is allowed for an exported type, which serves many queries that may
// each select only some of its fields.
func Fields[T any](of *T) any { return fieldsDest{reflect.ValueOf(of).Elem()} }

type fieldsDest struct{ row reflect.Value }

// JSON returns a Scan destination that decodes a column of JSON text. The caller passes a pointer to the
// value that receives the result. NULL leaves that value unchanged.
func JSON(into any) any { return jsonDest{into} }

type jsonDest struct{ into any }

func (d jsonDest) Scan(column any) error {
	switch text := column.(type) {
	case nil:
		return nil
	case string:
		return json.Unmarshal([]byte(text), d.into)
	case []byte:
		return json.Unmarshal(text, d.into)
	}
	return fmt.Errorf("a value of type %T is not JSON text", column)
}

type timeDest time.Time

func (d *timeDest) Scan(column any) error {
	micros, isInteger := column.(int64)
	if !isInteger {
		return fmt.Errorf("%v is not a stored time", column)
	}
	*d = timeDest(FromMicros(micros))
	return nil
}

type optionalTimeDest struct{ into **time.Time }

func (d optionalTimeDest) Scan(column any) error {
	if column == nil {
		*d.into = nil
		return nil
	}
	*d.into = new(time.Time)
	return (*timeDest)(*d.into).Scan(column)
}

// A rowScanner implements Scan for the rows of one result.
type rowScanner struct {
	rows    *sql.Rows
	dest    []any        // reused for each row
	rowType reflect.Type // the struct type that was last passed to Fields
	fields  []field      // the field of rowType that receives each column
}

func (s *rowScanner) scan(dest ...any) error {
	s.dest = slices.Grow(s.dest[:0], len(dest))
	for _, d := range dest {
		if fields, byName := d.(fieldsDest); !byName {
			s.add(d)
		} else if err := s.addFields(fields.row); err != nil {
			return err
		}
	}
	return s.rows.Scan(s.dest...)
}

// add appends a destination for the next column. It wraps a time, which is stored as microseconds.
func (s *rowScanner) add(dest any) {
	switch d := dest.(type) {
	case *time.Time:
		dest = (*timeDest)(d)
	case **time.Time:
		dest = optionalTimeDest{d}
	}
	s.dest = append(s.dest, dest)
}

// addFields appends the fields of the struct row as the destinations of all remaining columns.
func (s *rowScanner) addFields(row reflect.Value) error {
	if s.rowType != row.Type() {
		columns, err := s.rows.Columns()
		if err != nil {
			return err
		}
		taken := min(len(s.dest), len(columns))
		s.fields, err = matchFields(row.Type(), columns[taken:])
		if err != nil {
			return err
		}
		s.rowType = row.Type()
	}
	for _, f := range s.fields {
		dest := row.FieldByIndex(f.index).Addr().Interface()
		if f.isJSON {
			dest = JSON(dest)
		}
		s.add(dest)
	}
	return nil
}

// A field is the part of a struct that receives a column.
type field struct {
	index  []int
	isJSON bool
}

type matchKey struct {
	row     reflect.Type
	columns string
}

var matches sync.Map // []field by matchKey

// matchFields returns, for each column, the field of the struct type row that receives it. The rules
// are described at Fields.
func matchFields(row reflect.Type, columns []string) ([]field, error) {
	key := matchKey{row, strings.Join(columns, ",")}
	if cached, ok := matches.Load(key); ok {
		return cached.([]field), nil
	}
	var fields []field
	filled := map[string]bool{}
	for _, column := range columns {
		wanted := strings.ReplaceAll(column, "_", "")
		f, found := row.FieldByNameFunc(func(name string) bool { return token.IsExported(name) && strings.EqualFold(name, wanted) })
		if !found {
			return nil, fmt.Errorf("%s has no field for column %q", row, column)
		}
		if filled[f.Name] {
			return nil, fmt.Errorf("field %s of %s has two columns", f.Name, row)
		}
		filled[f.Name] = true
		fields = append(fields, field{f.Index, isComposite(f.Type)})
	}
	for f := range row.Fields() {
		required := !token.IsExported(row.Name()) && f.IsExported() && !f.Anonymous
		if required && !filled[f.Name] {
			return nil, fmt.Errorf("field %s of %s has no column", f.Name, row)
		}
	}
	matches.Store(key, fields)
	return fields, nil
}

// isComposite reports whether t is, or points to, a struct, map or slice that a column can hold only
// as JSON. time.Time and []byte are stored directly.
func isComposite(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Pointer:
		return isComposite(t.Elem())
	case reflect.Struct:
		return t != reflect.TypeFor[time.Time]()
	case reflect.Slice:
		return t.Elem().Kind() != reflect.Uint8
	}
	return t.Kind() == reflect.Map
}
