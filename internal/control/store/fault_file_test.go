package store_test

import (
	"database/sql"
	"os"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/testbed"
)

// TestDatabaseFileRemoved checks that no operation succeeds while the database file is
// removed or replaced, since writes would be lost, and that the store recovers when it
// is restored.
func TestDatabaseFileRemoved(t *testing.T) {
	path := SQLiteURL(t)
	s := NewFixture(t, path)
	SetUpSite(t, s)
	refused := func(when string) {
		t.Helper()
		if _, err := s.Registration.SaveRegistration(t.Context(), StartTime, Anonymous, MachineNo(1).RegisterRequest()); !api.IsCode(err, api.CodeUnavailable) {
			t.Errorf("%s, a write: %v", when, err)
		}
		if _, err := api.All(t.Context(), s.Auth.Keys, api.KeyFilter{}); !api.IsCode(err, api.CodeUnavailable) {
			t.Errorf("%s, a read: %v", when, err)
		}
		if _, err := s.VerifyAudit(t.Context()); !api.IsCode(err, api.CodeUnavailable) {
			t.Errorf("%s, a snapshot: %v", when, err)
		}
		if err := s.Ping(t.Context()); !api.IsCode(err, api.CodeUnavailable) {
			t.Errorf("%s, a ping: %v", when, err)
		}
	}
	away := path + ".away"
	if err := os.Rename(path, away); err != nil {
		t.Fatal(err)
	}
	refused("removed")
	if err := os.Rename(SQLiteURL(t), path); err != nil {
		t.Fatal(err)
	}
	refused("replaced")
	if err := os.Rename(away, path); err != nil {
		t.Fatal(err)
	}
	Must[api.RegisterReply](t)(s.Registration.SaveRegistration(t.Context(), StartTime, Anonymous, MachineNo(1).RegisterRequest()))
	if err := s.Ping(t.Context()); err != nil {
		t.Error(err)
	}
	CheckStore(t, s)
}

// TestPingFailsAfterFailedWrite checks that, after a failed write, a successful read
// does not make the store ready.
func TestPingFailsAfterFailedWrite(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	SetUpSite(t, s)
	broken := true
	s.InjectFault(func(_ *sql.Conn, point string) error {
		if broken && point == "COMMIT" {
			return db.ErrInjectedCrash
		}
		return nil
	})
	if _, err := s.Registration.SaveRegistration(t.Context(), StartTime, Anonymous, MachineNo(1).RegisterRequest()); err == nil {
		t.Fatal("the write did not fail")
	}
	if err := s.Ping(t.Context()); err == nil {
		t.Error("the store is ready although writes fail")
	}
	broken = false
	if err := s.Ping(t.Context()); err != nil {
		t.Error(err)
	}
	CheckStore(t, s)
}

func sqliteFile(t testing.TB, s *Fixture) (file string) {
	t.Helper()
	if err := s.ReadPool().QueryRow("PRAGMA database_list").Scan(new(int), new(string), &file); err != nil {
		t.Fatal(err)
	}
	if file == "" {
		testbed.RunsElsewhere(t, "on the engines that have a file")
	}
	return file
}
