package controlplane_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
)

func TestSearchIsBoundedAndComplete(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		write := func(day int, by api.Caller, cause api.Cause, subject string, count int) {
			if err := s.Write(ctx, "test", StartTime.AddDate(0, 0, day), by, func(t *store.Tx) error {
				t.Cause = cause
				var rows []any
				for i := range count {
					_, row, err := t.NextAuditEntry("note", subject, db.Detail{"note": fmt.Sprint("day ", day)})
					if rows = append(rows, row...); err == nil && (i%100 == 99 || i == count-1) {
						err, rows = t.WriteAuditRows(rows), nil
					}
					if err != nil {
						return err
					}
				}
				return nil
			}); err != nil {
				t.Fatal(err)
			}
		}
		write(1, Ada, api.Cause{Reason: "R&D needs it"}, "node/a", 1)
		write(2, api.SystemCaller, api.Cause{By: Ada.String()}, "node/b", 1)
		write(3, api.SystemCaller, api.Cause{}, "node/a", 1)
		write(4, api.SystemCaller, api.Cause{}, "node/noisy", db.MaxAuditScan+2*api.MaxPageSize)

		day := func(n int) time.Time { return StartTime.AddDate(0, 0, n) }
		for _, c := range []struct {
			q     audit.Query
			days  string
			pages int
		}{
			{audit.Query{Text: "r&d"}, "1", 2},
			{audit.Query{People: true}, "1", 1},
			{audit.Query{Actor: Ada.String()}, "2 1", 1},
			{audit.Query{Actor: Ada.String(), People: true}, "1", 1},
			{audit.Query{Subjects: []string{"node/a", "node/b"}}, "3 2 1", 2},
			{audit.Query{Subjects: []string{"node/a", "node/b"}, Actor: Ada.String()}, "2 1", 1},
			{audit.Query{Subjects: []string{"node/b"}, People: true}, "2", 1},
			{audit.Query{Since: day(2), Until: day(3)}, "2", 1},
			{audit.Query{Since: day(5)}, "", 1},
		} {
			var days []string
			pages := 0
			for p := (api.Paging{Limit: 2}); pages == 0 || p.After != ""; pages++ {
				page := Must[db.AuditPage](t)(s.SearchAudit(ctx, c.q, p, true))
				for _, e := range page.Items {
					days = append(days, fmt.Sprint(int(e.At.Sub(StartTime).Hours()/24)))
				}
				p.After = page.Next
			}
			if !slices.Equal(days, strings.Fields(c.days)) || pages != c.pages {
				t.Errorf("%+v: found the days %v on %d pages, want %s on %d", c.q, days, pages, c.days, c.pages)
			}
		}

		// The entries of other nodes count too.
		ExecSQL(t, s, `INSERT INTO nodes (node_id, server_uuid, hostname, policy, state, created_at, seq)
VALUES ('a', 'u', 'a', 'in_service', 'in_service', 1, 1)`)
		write(5, Ada, api.Cause{}, "node/a", 1)
		limited := db.WithLimit(ctx, db.NewLimit(map[string]bool{"a": true}))
		for newestFirst, want := range map[bool][]int{false: {2, 1}, true: {1, 2}} {
			var sizes []int
			for p := (api.Paging{}); len(sizes) == 0 || p.After != ""; {
				page := Must[db.AuditPage](t)(s.SearchAudit(limited, audit.Query{}, p, newestFirst))
				sizes, p.After = append(sizes, len(page.Items)), page.Next
			}
			if !slices.Equal(sizes, want) {
				t.Errorf("with a limit and newestFirst=%v, the pages have %v entries, want %v", newestFirst, sizes, want)
			}
		}
	})
}
