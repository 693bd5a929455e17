package store

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

// A packing is a table that SQLite is to keep in its key's order, in one tree of
// pages: otherwise the rows are one tree and the key is another, and each row is
// written to both. PostgreSQL has no word for it.
type packing struct {
	table  string
	packed *regexp.Regexp                 // of a table that is so already
	pack   func(definition string) string // the text between the table's name and its end
}

// Only rows that are short are kept in their key's order: the inner pages of such
// a tree have whole rows. The audit's key is a number, which makes it the row's own.
var packings = []packing{
	{"evidence", regexp.MustCompile(`WITHOUT ROWID$`), func(d string) string { return d + " WITHOUT ROWID" }},
	{"audit", regexp.MustCompile(`seq +INTEGER PRIMARY KEY`), func(d string) string {
		return regexp.MustCompile(`seq +bigint PRIMARY KEY`).ReplaceAllString(d, "seq INTEGER PRIMARY KEY")
	}},
}

// packTables packs what is not packed yet, with its indexes and triggers, once in a
// database's life.
func packTables(ctx context.Context, db *sql.DB) (err error) {
	c, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	for _, p := range packings {
		var text string
		if err := c.QueryRowContext(ctx, "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ?", p.table).Scan(&text); err != nil {
			return fmt.Errorf("table %s: %w", p.table, err)
		}
		if p.packed.MatchString(text) {
			continue
		}
		if err := p.run(ctx, c, text); err != nil {
			return fmt.Errorf("table %s is not packed: %w", p.table, err)
		}
	}
	return nil
}

// run packs a table in one transaction.
func (p packing) run(ctx context.Context, c *sql.Conn, text string) error {
	rows, err := c.QueryContext(ctx, "SELECT sql FROM sqlite_schema WHERE type IN ('index', 'trigger') AND tbl_name = ? AND sql IS NOT NULL ORDER BY type", p.table)
	if err != nil {
		return err
	}
	var hung []string // on the table, which goes with them
	if err := all(rows, func(scan func(...any) error) error {
		hung = append(hung, "")
		return scan(&hung[len(hung)-1])
	}); err != nil {
		return err
	}
	for _, do := range append([]string{
		"BEGIN IMMEDIATE",
		"CREATE TABLE packed " + p.pack(text[strings.Index(text, "("):]),
		"INSERT INTO packed SELECT * FROM " + p.table,
		"DROP TABLE " + p.table,
		"ALTER TABLE packed RENAME TO " + p.table,
	}, append(hung, "COMMIT")...) {
		if _, err := c.ExecContext(ctx, do); err != nil {
			_, _ = c.ExecContext(context.WithoutCancel(ctx), "ROLLBACK") // SQLite may have done so by itself
			return fmt.Errorf("%.60s: %w", do, err)
		}
	}
	return nil
}
