package db

// Query is a SQL statement that runs unchanged on SQLite and PostgreSQL. It must use $n
// placeholders and portable types, and have no $ in literals. To use a partial index
// that excludes empty values, it must also compare the column with the empty string;
// otherwise neither engine can tell that the index applies.
type Query struct{ Name, Text string }

// ForShare is appended to a SELECT to keep other transactions from changing the selected rows until
// this transaction ends. It is removed for SQLite, which has one writer at a time.
const ForShare = " FOR SHARE"

// queries lists every statement, so that a test can prepare each on SQLite and PostgreSQL.
var queries []*Query

// Define registers a statement. Call it only during package initialization.
func Define(name, text string) *Query {
	q := &Query{name, text}
	queries = append(queries, q)
	return q
}
