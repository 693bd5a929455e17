package store

// query is a SQL statement that runs unchanged on both engines. It must use $n
// placeholders and portable types, and have no $ in literals. To use a partial index
// that excludes empty values, it must also compare the column with the empty string;
// otherwise neither engine can tell that the index applies.
type query struct{ name, text string }

// queries lists every statement, so that a test can prepare each on both engines.
var queries []*query

// define registers a statement. Call it only during package initialization.
func define(name, text string) *query {
	q := &query{name, text}
	queries = append(queries, q)
	return q
}
