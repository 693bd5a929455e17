package store_test

import (
	"encoding/json"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/nodes"
)

// mayScan lists the statements that may scan a whole table or index, because they
// return all of it or the table stays small. All others must use an index, including
// everything that a heartbeat, announcement, sighting or poll runs.
var mayScan = strings.Fields(`
booters/followed booters/list booters/identities boot-records/conflicts address-holds/all boot-records/in-networks unapproved-storage/of-source
replicas/list replicas/lag key-holders/list firmware/list images/kept packages/blobs links/list links/loads links/count-nodes
operators/count operators/list operators/other-admins root-passwords/machines shared/list tombstones/list fences/bmcs bmcs/all revoked-keys/replaced
bmc-refusals/expire bmc-accounts/all bmcs/all-expected enrollment-tokens/unused
images/users images/of-all-machines images/assigned images/insecure providers/all
views/registrations views/machines views/boot-records views/nodes views/expected views/collections
fleet/images fleet/assigned-images fleet/registrations fleet/reports fleet/mirrors fleet/generations delivery-failures/all
expected/list fleet/secrets secret-holders/secrets fleet/own-declarations own-declarations/active secret-versions/unpinned rollouts/list impact/nodes
comparison/machines comparison/settings comparison/acceptances
burn-ins/count erasures/count serial/count serial/expire log-streams/count log-streams/expire expiry/windows expiry/windows-old traces/most
fleet/holds fleet/seen-off lost-changes/clear lost-changes/list node-holds/add-all node-holds/count node-holds/restored recovery/close-windows recovery/revoke-tokens
quorums/open quorums/open-names quorums/restore quorum-members/restore
conditions/listed condition-checks/count reports/nodes
webhooks/list webhooks/list-all hooks/health webhook-deliveries/page nodes/attributes disks/attributes boot-records/attributes nodes/ids modules/names
`)

// TestQueriesUseIndexes checks each statement's query plan on both engines.
// Sequential scans are disabled on PostgreSQL, so that the plan does not depend on
// table sizes.
func TestQueriesUseIndexes(t *testing.T) {
	var found sync.Map
	t.Cleanup(func() {
		for _, name := range mayScan {
			if _, ok := found.Load(name); !ok {
				t.Errorf("%s is listed in mayScan but scans nothing", name)
			}
		}
	})
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		explain := scansSQLite
		if s.Shared() {
			explain = scansPostgres
		}
		for _, q := range db.Queries() {
			scanned := explain(t, s, q)
			if len(scanned) > 0 {
				found.Store(q.Name, true)
			}
			hourly := strings.HasPrefix(q.Name, "retention/find-")   // and outside of the writer
			isRare := hourly || strings.HasPrefix(q.Name, "rewind/") // after a correction of the clock
			if len(scanned) > 0 && !slices.Contains(mayScan, q.Name) && !isRare {
				t.Errorf("%s scans %s: add an index, or list it in mayScan if it is rare:\n%.1000s", q.Name, strings.Join(scanned, ", "), q.Text)
			}
		}
	})
}

// After a statement whose rows the writer cannot identify, the planner reads the whole fleet.
func TestWritesNameTheirNodes(t *testing.T) {
	rare := strings.Fields(`images/add images/drop images/retire images/mark-insecure disk-health/expire
recovery/end-codes recovery/end-rescues recovery/drop-poll-tokens boot-records/withdraw`)
	for _, q := range db.Queries() {
		if strings.HasPrefix(q.Name, "rewind/") {
			continue // it runs only after a correction of the clock
		}
		rotation := strings.HasPrefix(q.Name, "sealed/") // of the master key
		if unknown := db.WritesUnknownRows(q); unknown != slices.Contains(rare, q.Name) && !rotation {
			t.Errorf("%s writes unknown rows: %v; begin its condition with a key, or list it here if it is rare:\n%.500s", q.Name, unknown, q.Text)
		}
	}
}

// inlineRowsPattern matches SQLite's plan steps for rows that the statement itself supplies.
var inlineRowsPattern = regexp.MustCompile(`^SCAN (\d+-ROW VALUES|(\d+ )?CONSTANT ROW|given$)`)

// scansSQLite returns the tables that a statement scans in full. Scanning a partial
// index is allowed, since it holds only matching rows.
func scansSQLite(t *testing.T, s *Fixture, q *db.Query) (scanned []string) {
	rows, err := s.ReadPool().QueryContext(t.Context(), "EXPLAIN QUERY PLAN "+s.SQL(q), make([]any, countParameters(q))...)
	if err != nil {
		t.Fatalf("%s: %v", q.Name, err)
	}
	defer rows.Close()
	var steps []string // a subquery is one step, and its reads are separate steps
	for rows.Next() {
		var detail string
		if err := rows.Scan(new(int), new(int), new(int), &detail); err != nil {
			t.Fatal(err)
		}
		steps = append(steps, detail)
		m := regexp.MustCompile(`^SCAN (\w+)(?: USING (?:COVERING )?INDEX (\w+))?`).FindStringSubmatch(detail)
		if m != nil && !inlineRowsPattern.MatchString(detail) && !slices.Contains(steps, "CO-ROUTINE "+m[1]) && !isPartialIndex(t, s, m[2]) {
			scanned = append(scanned, m[1])
		}
	}
	if err := rows.Err(); err != nil {
		t.Fatal(err)
	}
	return scanned
}

// countParameters returns the number of a statement's parameters.
func countParameters(q *db.Query) (n int) {
	for _, m := range regexp.MustCompile(`\$(\d+)`).FindAllStringSubmatch(q.Text, -1) {
		i, _ := strconv.Atoi(m[1])
		n = max(n, i)
	}
	return n
}

// isPartialIndex reports whether an index is partial.
func isPartialIndex(t *testing.T, s *Fixture, index string) bool {
	text := "SELECT count(*) FROM sqlite_schema WHERE type = 'index' AND name = ? AND sql LIKE '% WHERE %'"
	if s.Shared() {
		text = "SELECT count(*) FROM pg_indexes WHERE indexname = $1 AND indexdef LIKE '% WHERE %'"
	}
	var n int
	if err := s.ReadPool().QueryRowContext(t.Context(), text, index).Scan(&n); err != nil {
		t.Fatal(err)
	}
	return n > 0
}

// planNode is one node of a PostgreSQL query plan.
type planNode struct {
	Node  string     `json:"Node Type"`
	Table string     `json:"Relation Name"`
	Index string     `json:"Index Name"`
	Cond  string     `json:"Index Cond"`
	Under []planNode `json:"Plans"`
}

func scansPostgres(t *testing.T, s *Fixture, q *db.Query) (scanned []string) {
	c, err := s.ReadPool().Conn(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	nulls := ""
	if n := countParameters(q); n > 0 {
		nulls = "(NULL" + strings.Repeat(", NULL", n-1) + ")"
	}
	var text string
	for _, stmt := range []string{"SET enable_seqscan = off", "SET enable_mergejoin = off", "SET enable_hashjoin = off", "SET plan_cache_mode = force_generic_plan", "PREPARE asked AS " + q.Text} {
		if _, err := c.ExecContext(t.Context(), stmt); err != nil {
			t.Fatalf("%s: %v", q.Name, err)
		}
	}
	if err := c.QueryRowContext(t.Context(), "EXPLAIN (FORMAT JSON) EXECUTE asked"+nulls).Scan(&text); err != nil {
		t.Fatalf("%s: %v", q.Name, err)
	}
	if _, err := c.ExecContext(t.Context(), "DEALLOCATE asked"); err != nil {
		t.Fatal(err)
	}
	var plans []struct{ Plan planNode }
	if err := json.Unmarshal([]byte(text), &plans); err != nil {
		t.Fatal(err)
	}
	var walk func(p planNode)
	walk = func(p planNode) {
		index := strings.Contains(p.Node, "Index") && p.Cond == "" && !isPartialIndex(t, s, p.Index)
		if p.Node == "Seq Scan" || index {
			scanned = append(scanned, p.Table)
		}
		for _, u := range p.Under {
			walk(u)
		}
	}
	walk(plans[0].Plan)
	return scanned
}

// The queries that run every second must use an index, so that an idle fleet costs no
// table scan.
func TestPeriodicQueriesUseIndexes(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	for index, q := range map[string]*db.Query{
		"registrations_undelivered":                    expiry.OverdueKeysQuery,
		"nodes_by_policy":                              nodes.DueNodesQuery,
		"nodes_initializing (state=? AND refreshed=?)": nodes.DueNodesQuery,
	} {
		rows, err := s.ReadPool().QueryContext(t.Context(), "EXPLAIN QUERY PLAN "+s.SQL(q), make([]any, countParameters(q))...)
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
			t.Errorf("%s does not use index %s:\n%s", q.Name, index, plan)
		}
	}
}
