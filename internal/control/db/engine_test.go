package db

import "testing"

func TestSQLitePlaceholders(t *testing.T) {
	for text, want := range map[string]string{
		"VALUES ($1, $2), ($3, $4)": "VALUES (?, ?), (?, ?)",
		"a = $2 WHERE b = $1":       "a = ?2 WHERE b = ?1",
		"a = $1 OR b = $1":          "a = ?1 OR b = ?1",
		"a = $1 AND b = $3":         "a = ?1 AND b = ?3",
		"a = $1" + ForShare:         "a = ?",
	} {
		if got := new(sqlite).rewritePlaceholders(text); got != want {
			t.Errorf("%q becomes %q, want %q", text, got, want)
		}
	}
}
