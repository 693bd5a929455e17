package store

import (
	"strings"
	"testing"
)

func TestOneByOne(t *testing.T) {
	for text, want := range map[string]string{
		"kind text CHECK (kind IN ('a', 'b','c')),": "kind text CHECK ((kind = 'a' OR kind = 'b' OR kind = 'c')),",
		"CHECK (a <> '' OR b IN ('', 'x'))":         "CHECK (a <> '' OR (b = '' OR b = 'x'))",
		"CHECK (kind NOT IN ('a', 'b'))":            "CHECK (kind NOT IN ('a', 'b'))",
		"CHECK (kind IN ('a'))":                     "CHECK (kind IN ('a'))",
		"CHECK (kind IN (SELECT 'a'))":              "CHECK (kind IN (SELECT 'a'))",
	} {
		if got := oneByOne(text); got != want {
			t.Errorf("%s\nbecame %s\nnot    %s", text, got, want)
		}
	}
}

// A word that is not on the list is refused as before, and nothing of a list is
// left that would be made a table of.
func TestChecksOfSQLite(t *testing.T) {
	s := open(t, sqliteURL(t))
	must[any](t)(nil, s.write(t.Context(), "a machine", start, ada, func(x *tx) error {
		_, err := x.execRows(addEvidence, 3, []any{"mac", "1", "m", "uuid", "1", "m", "serial", "1", "m", "disk", "1", "m"})
		return err
	}))
	if err := s.write(t.Context(), "a machine", start, ada, func(x *tx) error {
		_, err := x.execRows(addEvidence, 3, []any{"nose", "2", "m"})
		return err
	}); err == nil {
		t.Error("evidence of a kind that there is not was taken")
	}
	rows, err := s.reader.QueryContext(t.Context(), "EXPLAIN "+s.engine.rewrite(addRegistration.text), make([]any, 48)...)
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	for rows.Next() {
		into := make([]any, 8)
		for i := range into {
			into[i] = new(any)
		}
		if err := rows.Scan(into...); err != nil {
			t.Fatal(err)
		}
		if op, _ := (*into[1].(*any)).(string); strings.HasPrefix(op, "OpenEphemeral") {
			t.Error("a registration makes a table for itself")
		}
	}
	if err := rows.Err(); err != nil {
		t.Fatal(err)
	}
}
