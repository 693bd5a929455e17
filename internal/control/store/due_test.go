package store

import (
	"strings"
	"testing"
)

// In a fleet at rest, the statements that run each second look at no row but those
// that something is due of.
func TestDueByIndex(t *testing.T) {
	s := open(t, sqliteURL(t))
	for q, index := range map[*query]string{keysDue: "registrations_undelivered", nodesDue: "nodes_by_policy"} {
		rows, err := s.ReadPool().QueryContext(t.Context(), "EXPLAIN QUERY PLAN "+s.SQL(q), make([]any, arguments(q))...)
		if err != nil {
			t.Fatal(err)
		}
		defer rows.Close()
		plan := ""
		for rows.Next() {
			var step string
			if err := rows.Scan(new(int), new(int), new(int), &step); err != nil {
				t.Fatal(err)
			}
			plan += step + "\n"
		}
		if err := rows.Err(); err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(plan, index) {
			t.Errorf("%s is not found by %s:\n%s", q.name, index, plan)
		}
	}
}
