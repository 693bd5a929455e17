package store

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

// wordList is a column that a CHECK compares with a list of words.
var wordList = regexp.MustCompile(`\b(\w+) IN \(('[^']*'(?:, *'[^']*')+)\)`)

// oneByOne spells a table's CHECKs so that SQLite compares word by word. For a
// list of three words or more it would make a table of them, and drop it again,
// with each statement that writes a row: those took longer than the rows.
func oneByOne(table string) string {
	return wordList.ReplaceAllStringFunc(table, func(list string) string {
		m := wordList.FindStringSubmatch(list)
		if m[1] == "NOT" {
			return list
		}
		words := regexp.MustCompile(`'[^']*'`).FindAllString(m[2], -1)
		for i, w := range words {
			words[i] = m[1] + " = " + w
		}
		return "(" + strings.Join(words, " OR ") + ")"
	})
}

// spellChecks has the CHECKs of a SQLite database spelled one by one. It changes
// the schema's text as SQLite's own documentation has it for constraints, which
// leave no trace in what is stored (lang_altertable.html, section 7), and only if
// there is one to change.
func spellChecks(ctx context.Context, db *sql.DB) (err error) {
	c, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	better, err := betterTables(ctx, c)
	if err != nil || len(better) == 0 {
		return err
	}
	var version int
	if err := c.QueryRowContext(ctx, "PRAGMA schema_version").Scan(&version); err != nil {
		return err
	}
	run := func(text string, args ...any) {
		if err == nil {
			_, err = c.ExecContext(ctx, text, args...)
		}
	}
	run("PRAGMA writable_schema = ON")
	run("BEGIN IMMEDIATE")
	for name, text := range better {
		run("UPDATE sqlite_schema SET sql = ? WHERE type = 'table' AND name = ?", text, name)
	}
	run(fmt.Sprintf("PRAGMA schema_version = %d", version+1)) // other connections read it anew
	run("PRAGMA writable_schema = RESET")
	verdict := ""
	if err == nil {
		err = c.QueryRowContext(ctx, "PRAGMA quick_check(1)").Scan(&verdict)
	}
	if err == nil && verdict != "ok" {
		err = fmt.Errorf("the schema was not spelled well: %s", verdict)
	}
	run("COMMIT")
	return err // whoever opens the database closes it then, and what was not committed is gone
}

// betterTables are those whose text is to be another, by name.
func betterTables(ctx context.Context, c *sql.Conn) (map[string]string, error) {
	rows, err := c.QueryContext(ctx, "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND sql IS NOT NULL")
	if err != nil {
		return nil, err
	}
	better := map[string]string{}
	return better, all(rows, func(scan func(...any) error) error {
		var name, text string
		err := scan(&name, &text)
		if spelled := oneByOne(text); spelled != text {
			better[name] = spelled
		}
		return err
	})
}
