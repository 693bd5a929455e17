package db

import (
	"context"
	"reflect"
)

// Select returns the rows that q selects, or nil if there are none. Each row is read into a T by Row.
func Select[T any](from Querier, q *Query, args ...any) ([]T, error) {
	return Collect(from, q, args, Row[T])
}

// Get is Select for a query that selects at most one row.
func Get[T any](from Querier, q *Query, args ...any) (row T, found bool, err error) {
	return CollectOne(from, q, args, Row[T])
}

// QueryRows runs Select in a DB.Read of its own. The argument name describes the operation, as for
// DB.Read.
func QueryRows[T any](ctx context.Context, d *DB, name string, q *Query, args ...any) ([]T, error) {
	return Load(ctx, d.Read, name, func(r *ReadTx) ([]T, error) { return Select[T](r, q, args...) })
}

// Row reads a row into a T. A struct is filled by the rules of Fields. For any other type, and for
// time.Time, the row must have a single column.
func Row[T any](scan Scan) (row T, err error) {
	var dest any = &row
	if t := reflect.TypeFor[T](); t.Kind() == reflect.Struct && isComposite(t) {
		dest = Fields(&row)
	}
	err = scan(dest)
	return row, err
}

// Document reads a row whose only column is a T in JSON.
func Document[T any](scan Scan) (document T, err error) {
	err = scan(JSON(&document))
	return document, err
}

// Collect is like Select, but reads each row with scanRow. It is for rows that Row cannot read, such
// as those with derived fields.
func Collect[T any](from Querier, q *Query, args []any, scanRow func(Scan) (T, error)) (all []T, err error) {
	err = from.Each(q, args, func(scan Scan) error {
		row, err := scanRow(scan)
		if err != nil {
			return err
		}
		all = append(all, row)
		return nil
	})
	return all, err
}

// CollectOne is Collect for a query that selects at most one row.
func CollectOne[T any](from Querier, q *Query, args []any, scanRow func(Scan) (T, error)) (row T, found bool, err error) {
	all, err := Collect(from, q, args, scanRow)
	if len(all) == 0 {
		return row, false, err
	}
	return all[0], true, err
}

// Map returns the rows of a query, keyed by their first column. Row reads the remaining columns into a
// V.
func Map[K comparable, V any](from Querier, q *Query, args ...any) (map[K]V, error) {
	all := map[K]V{}
	return all, from.Each(q, args, func(scan Scan) error {
		var key K
		value, err := Row[V](WithColumns(scan, &key))
		all[key] = value
		return err
	})
}

// WithColumns returns a Scan that copies the first columns of a row to dest, and the remaining columns
// to the arguments with which the returned Scan is called.
func WithColumns(scan Scan, dest ...any) Scan {
	return func(rest ...any) error { return scan(append(dest, rest...)...) }
}

// OrEmpty replaces a nil result with an empty list, which the API shows as [] instead of null.
func OrEmpty[T any](rows []T, err error) ([]T, error) {
	if rows == nil {
		rows = []T{}
	}
	return rows, err
}

// OrNil returns the result of Get as a pointer, which is nil if there is no row.
func OrNil[T any](row T, found bool, err error) (*T, error) {
	if !found {
		return nil, err
	}
	return &row, err
}
