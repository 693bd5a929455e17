package fleet

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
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
		b, err := fs.ReadFile(db.Migrations, f)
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

// A database that was written with any schema opens, is consistent and accepts writes. Every
// schema's fixture is kept, and a new migration needs a new one.
func TestEverySchemaOpens(t *testing.T) {
	t.Parallel()
	for _, version := range schemaVersions(t) {
		text, err := os.ReadFile(fixturePath(version))
		if err != nil {
			t.Errorf("schema %d has no fixture: go test ./internal/control/fleet -run WriteFixture -update makes one (%v)", version, err)
			continue
		}
		t.Run(fmt.Sprint(version), func(t *testing.T) {
			t.Parallel()
			unmigrated(t, func(t *testing.T, shared bool, at func(testing.TB) string) {
				url := at(t)
				before := loadFixture(t, shared, url, version, string(text))
				s := openFleet(t, url)
				checkStore(t, s)
				checkRowsSurvived(t, before, s)
				ctx, b := t.Context(), machineNo(1)
				if st := stateOf(t, s, b.uuid); st != api.Approved {
					t.Fatalf("%s: %s", b.uuid, st)
				}
				if key := must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, startTime, ada, b.uuid, "move")).Key; len(key) != 32 {
					t.Errorf("its ticket key has %d bytes", len(key))
				}
				announceAndSurvey(t, s, machineNo(40), startTime)
				completeSetup(t, s, machineNo(40), startTime)
				must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
				checkStore(t, s)
			})
		})
	}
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

// checkRowsSurvived checks that every row from before the migration still exists with
// the same value in each of its original columns.
func checkRowsSurvived(t *testing.T, before map[string][]row, s *Fleet) {
	t.Helper()
	db := rawDB(t, s)
	for table, rows := range before {
		after := rowsOf(t, db, table)
		for _, prev := range rows {
			if !slices.ContainsFunc(after, func(current row) bool {
				for c, v := range prev.values {
					// A missing column reads as "", which is not a SQL literal.
					if current.values[c] != v {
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

// A database constraint rejects a second live registration for a node, independently of
// the code.
func TestNodeHasOneLiveRegistration(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		setUpSite(t, s)
		setUpNode(t, s, machineNo(1), startTime)
		setUpNode(t, s, machineNo(2), startTime)
		node := must[api.Registration](t)(s.Registration.Registration(t.Context(), machineNo(1).uuid)).NodeID
		take := "UPDATE registrations SET node_id = '" + node + "' WHERE server_uuid = '" + machineNo(2).uuid + "'"
		_, err := rawDB(t, s).Exec(take)
		if err == nil || !s.IsUniqueViolation(err) {
			t.Fatalf("a second live registration of a node: %v", err)
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(t.Context(), machineNo(1).uuid, lifecycle.Disable))
		execSQL(t, s, take)
	})
}
