package dbtest

import (
	"database/sql"
	"path/filepath"
	"testing"

	"github.com/pressly/goose/v3"

	"muster.internal/internal/control/db"
)

func TestCopiesAreMigrated(t *testing.T) {
	file := filepath.Join(t.TempDir(), "control", "muster #1?.db")
	if err := CreateFile(t.Context(), file); err != nil {
		t.Fatal(err)
	}
	release, err := CreateMemory(t.Context(), t.Name())
	if err != nil {
		t.Fatal(err)
	}
	defer release()
	for _, url := range []string{file, db.Memory + t.Name()} {
		if err := db.WithMigrator(t.Context(), url, func(p *goose.Provider, _ *sql.DB) {
			if pending, err := p.HasPending(t.Context()); pending || err != nil {
				t.Errorf("%s: pending migrations: %v, error: %v", url, pending, err)
			}
		}); err != nil {
			t.Fatal(err)
		}
	}
}
