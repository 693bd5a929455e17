package fleet

import (
	"cmp"
	"crypto/sha256"
	"database/sql"
	"encoding/hex"
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed"
)

// A released migration must never change, so its digest is recorded. To add a new
// file's digest, run go test -run Released -update.
func TestReleasedMigrationsNeverChange(t *testing.T) {
	files, err := fs.Glob(db.Migrations, "migrations/*.sql")
	if err != nil {
		t.Fatal(err)
	}
	var lines []string
	for _, f := range files {
		b, err := db.Migrations.ReadFile(f)
		if err != nil {
			t.Fatal(err)
		}
		sum := sha256.Sum256(b)
		lines = append(lines, hex.EncodeToString(sum[:])+"  "+path.Base(f))
	}
	have := strings.Join(lines, "\n") + "\n"
	const golden = "testdata/migrations.sha256"
	if *update {
		if err := os.WriteFile(golden, []byte(have), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(golden)
	if err != nil {
		t.Fatal(err)
	}
	if string(want) != have {
		t.Errorf("a released migration was modified:\n%s\nwant\n%s", have, want)
	}
}

// The schema's CHECK constraints list exactly the lifecycle states.
func TestCheckConstraintsMatchLifecycleStates(t *testing.T) {
	b, err := db.Migrations.ReadFile("migrations/00001_first_life.sql")
	if err != nil {
		t.Fatal(err)
	}
	more, err := db.Migrations.ReadFile("migrations/00005_machines.sql")
	if err != nil {
		t.Fatal(err)
	}
	var schema = string(b) + string(more)
	for _, c := range []struct {
		table, column, lifecycle string
		empty                    bool
	}{
		{"registrations", "state", "registration", false},
		{"registrations", "credential", "credential", true},
		{"registrations", "bundle", "bundle", true},
		{"boot_records", "state", "boot record", false},
		{"boot_records", "mode", "mode", false},
		{"nodes", "policy", "node policy", false},
		{"nodes", "state", "node state", false},
		{"machines", "state", "machine", false},
		{"disks", "policy", "disk policy", false},
		{"disks", "state", "disk state", false},
	} {
		table := schema[strings.Index(schema, "CREATE TABLE "+c.table):]
		table = table[:strings.Index(table, "\n);")]
		m := regexp.MustCompile(`(?m)^\s+` + c.column + `\s.*CHECK \(` + c.column + ` IN \((.*)\)\)`).FindStringSubmatch(table)
		if m == nil {
			t.Errorf("%s.%s has no CHECK", c.table, c.column)
			continue
		}
		var have []string
		for _, w := range strings.Split(m[1], ", ") {
			have = append(have, strings.Trim(w, "'"))
		}
		want := lifecycle.StateNames(c.lifecycle)
		if c.empty {
			want = append(want, "")
		}
		slices.Sort(have)
		slices.Sort(want)
		if !slices.Equal(have, want) {
			t.Errorf("%s.%s: CHECK has %q, the lifecycle has %q", c.table, c.column, have, want)
		}
	}
}

// A database written by any earlier version opens, is consistent and accepts writes.
// Every schema's fixture is kept, and a new migration needs a new one.
func TestEveryPastSchemaOpens(t *testing.T) {
	t.Parallel()
	// The fast suite samples: the oldest schema passes through every migration, the last
	// two have a row in every table, and 2 and 4 have data that migrations convert. A plain
	// "go test" opens only the oldest and the newest.
	inFastSuite := func(version int64, shared bool) bool {
		if !testbed.Thorough() {
			return version == 1 || version == newestSchemaVersion(t)
		}
		return version == 1 || version >= newestSchemaVersion(t)-1 || !shared && (version == 2 || version == 4)
	}
	for version := int64(1); version <= newestSchemaVersion(t); version++ {
		text, err := os.ReadFile(fixturePath(version))
		if err != nil {
			t.Errorf("schema %d has no fixture: go test ./internal/control/fleet -run WriteFixture -update makes one (%v)", version, err)
			continue
		}
		t.Run(fmt.Sprint(version), func(t *testing.T) {
			t.Parallel()
			unmigrated(t, func(t *testing.T, shared bool, at func(testing.TB) string) {
				if !slow && !inFastSuite(version, shared) {
					t.Skip("the slow suite opens every schema on both engines")
				}
				url := at(t)
				before := loadFixture(t, shared, url, version, string(text))
				s, healthy := openFleet(t, url), checkStore
				if version == 2 { // this fixture has a machine that was disabled without an audit entry
					healthy = checkIntegrity
				}
				healthy(t, s)
				checkRowsSurvived(t, before, s)
				checkMigratedData(t, s, version)
				ctx, b := t.Context(), machineNo(1)
				if st := stateOf(t, s, b.uuid); st != api.Approved {
					t.Fatalf("%s: %s", b.uuid, st)
				}
				if key := must[registration.TicketKey](t)(s.TicketKey(ctx, startTime, ada, b.uuid, "move")).Key; len(key) != 32 {
					t.Errorf("its ticket key has %d bytes", len(key))
				}
				announceAndSurvey(t, s, machineNo(40), startTime)
				completeSetup(t, s, machineNo(40), startTime)
				must[api.Registration](t)(s.TransitionRegistration(ctx, startTime, ada, b.uuid, lifecycle.Disable))
				healthy(t, s)
			})
		})
	}
}

// Earlier versions rewrote the SQLite schema after migrating it. Such a database
// must still open and accept writes.
func TestRewrittenSQLiteSchemaOpens(t *testing.T) {
	t.Parallel()
	file := path.Join(t.TempDir(), "muster.db")
	raw := must[*sql.DB](t)(sql.Open("sqlite", file))
	for _, fixture := range []string{"testdata/sqlite-rewritten-00027.sql", fixturePath(27)} {
		must[sql.Result](t)(raw.Exec("BEGIN;\n" + string(must[[]byte](t)(os.ReadFile(fixture))) + "COMMIT"))
	}
	before := fixtureRows(t, raw, string(must[[]byte](t)(os.ReadFile(fixturePath(27)))))
	if err := raw.Close(); err != nil {
		t.Fatal(err)
	}
	s := openFleet(t, file)
	checkStore(t, s)
	checkRowsSurvived(t, before, s)
	announceAndSurvey(t, s, machineNo(40), startTime)
	completeSetup(t, s, machineNo(40), startTime)
	must[api.Registration](t)(s.TransitionRegistration(t.Context(), startTime, ada, machineNo(1).uuid, lifecycle.Disable))
	checkStore(t, s)
}

// The database rejects a value that a CHECK constraint does not list.
func TestCheckConstraintRejectsUnknownEvidenceKind(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		execSQL(t, s, "INSERT INTO evidence VALUES ('mac', '1', 'm')")
		if _, err := rawDB(t, s).Exec("INSERT INTO evidence VALUES ('nose', '2', 'm')"); err == nil {
			t.Error("evidence of an unknown kind was accepted")
		}
	})
}

// renamedTables and renamedColumns map the names in past fixtures to the current ones.
// Columns are keyed by the table's current name. The lists are kept apart from the
// migrations, so that a migration that renames the wrong column fails the test.
var (
	renamedTables = map[string]string{
		"dead_keys":        "revoked_keys",
		"disk_places":      "disk_locations",
		"enrolment_tokens": "enrollment_tokens",
		"executions":       "delivery_failures",
		"machines_apart":   "distinct_machines",
		"node_orders":      "node_commands",
	}
	renamedColumns = map[string]string{
		"blueprints.made_at":         "created_at",
		"blueprints.made_by":         "created_by",
		"blueprints.why":             "reason",
		"boot_records.own_uuid":      "assigned_uuid",
		"boot_records.touched":       "operator_modified",
		"booters.followed":           "feed_seq",
		"claims.made_at":             "created_at",
		"claims.made_by":             "created_by",
		"claims.why":                 "state_reason",
		"delivery_failures.tries":    "attempts",
		"delivery_failures.again_at": "retry_at",
		"disks.instead_of":           "replaces",
		"expected_machines.met_at":   "matched_at",
		"grants.made_at":             "created_at",
		"grants.made_by":             "created_by",
		"grants.tries":               "attempts",
		"grants.again_at":            "retry_at",
		"hook_calls.made_at":         "created_at",
		"hook_calls.tries":           "attempts",
		"hook_calls.again_at":        "retry_at",
		"machines.oddity":            "anomaly",
		"master_key.mark":            "fingerprint",
		"modules.wanted":             "desired",
		"node_commands.verb":         "kind",
		"node_commands.asked_at":     "requested_at",
		"node_commands.asked_by":     "requested_by",
		"node_commands.told_at":      "delivered_at",
		"node_links.holds":           "current_generation",
		"node_mirrors.said_at":       "reported_at",
		"nodes.by_hand":              "manual",
		"registrations.door":         "enrollment_method",
		"registrations.session_over": "disconnect_reason",
		"revoked_keys.died_at":       "revoked_at",
		"windows.taken":              "used",
	}
)

// checkRowsSurvived checks that every row from before the migration still exists with
// the same value in each of its original columns, following renames.
func checkRowsSurvived(t *testing.T, before map[string][]row, s *Fleet) {
	t.Helper()
	db := rawDB(t, s)
	for table, rows := range before {
		table = cmp.Or(renamedTables[table], table)
		after := rowsOf(t, db, table)
		for _, prev := range rows {
			if !slices.ContainsFunc(after, func(current row) bool {
				for c, v := range prev.values {
					if table == "node_links" && (c == "told" || c == "reported_disconnect_seconds") {
						continue // replaced by nodes.disconnected_since
					}
					// A missing column reads as "", which is not a SQL literal.
					if current.values[cmp.Or(renamedColumns[table+"."+c], c)] != v {
						return false
					}
				}
				return true
			}) {
				t.Errorf("%s: lost or changed: %v", table, prev.values)
			}
		}
	}
}

// checkMigratedData checks the data that migrations derived from a fixture's rows.
func checkMigratedData(t *testing.T, s *Fleet, version int64) {
	t.Helper()
	for _, c := range []struct {
		from, before int64 // range of fixture versions that the check applies to
		name, text   string
		want         int64
	}{
		{1, 3, "registrations whose enrollment method was stored under another name", "SELECT count(*) FROM registrations WHERE enrollment_method = 'netboot'", 2},
		{1, 2, "registrations that were never disabled", "SELECT count(*) FROM registrations WHERE NOT was_disabled", 3},
		{2, 3, "registrations that were disabled once", "SELECT count(*) FROM registrations WHERE was_disabled", 1},
		{1, 4, "keys rotated before rotation existed", "SELECT count(*) FROM api_keys WHERE rotated_at IS NOT NULL OR old_hash IS NOT NULL", 0},
		{1, 4, "booters with a feed position from before it was stored", "SELECT count(*) FROM booters WHERE feed_seq <> 0", 0},
		{1, 5, "machine rows backfilled from registrations", "SELECT count(*) FROM machines WHERE state = 'known'", 3},
		{4, 5, "boot records modified by an operator", "SELECT count(*) FROM boot_records WHERE operator_modified = 1", 1},
		{1, 10, "node links from before links existed", "SELECT count(*) FROM node_links", 0},
		{1, 9, "master key fingerprints", "SELECT count(*) FROM master_key WHERE fingerprint = '" + store.MasterKeyFingerprint(masterKey) + "'", 1},
	} {
		if version < c.from || version >= c.before {
			continue
		}
		var have int64
		if err := s.ReadPool().QueryRow(c.text).Scan(&have); err != nil {
			t.Fatal(err)
		}
		if have != c.want {
			t.Errorf("%s: %d, want %d", c.name, have, c.want)
		}
	}
}

// A database constraint rejects a second live registration for a node, independently of
// the code.
func TestNodeHasOneLiveRegistration(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		setUpSite(t, s)
		setUpNode(t, s, machineNo(1), startTime)
		setUpNode(t, s, machineNo(2), startTime)
		node := must[api.Registration](t)(s.Registration(t.Context(), machineNo(1).uuid)).NodeID
		take := "UPDATE registrations SET node_id = '" + node + "' WHERE server_uuid = '" + machineNo(2).uuid + "'"
		_, err := rawDB(t, s).Exec(take)
		if err == nil || !s.IsUniqueViolation(err) {
			t.Fatalf("a second live registration of a node: %v", err)
		}
		must[api.Registration](t)(s.TransitionRegistration(t.Context(), startTime, ada, machineNo(1).uuid, lifecycle.Disable))
		execSQL(t, s, take)
	})
}
