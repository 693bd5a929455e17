package control

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/store"
)

// openAndMigrate opens the server's database. It migrates an older schema only once
// prepareMigration has succeeded, because a migration cannot be undone, and stops the replicas that run
// an older musterd.
func (c *Control) openAndMigrate(ctx context.Context, o store.Options) (*store.Store, error) {
	o.KeepSchema = true
	s, err := openStore(ctx, c.cfg, o)
	var older *db.OlderSchemaError
	if !errors.As(err, &older) {
		return s, err
	}
	if err := c.prepareMigration(ctx, older.Version); err != nil {
		return nil, fmt.Errorf("the database was not migrated from schema version %d to %d: %w", older.Version, older.Known, err)
	}
	c.cfg.Log.Info("migrating the database; older versions of musterd can no longer use it", "from_schema", older.Version, "to_schema", older.Known)
	o.KeepSchema = false
	return openStore(ctx, c.cfg, o)
}

// prepareMigration checks that this replica has the database's master key. If the database is
// SQLite, it also saves a copy, which allows a downgrade.
func (c *Control) prepareMigration(ctx context.Context, version int64) error {
	masters, err := keys.ReadMasterKeys(c.cfg.keyFile())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	err = db.WithExport(ctx, c.cfg.storeURL(), func(e *db.Export) error {
		return e.EachChunkOf("master_key", func(rows db.Chunk) error { return store.CheckExportedMasterKeys(rows, masters) })
	})
	if errors.Is(err, store.ErrWrongMasterKey) {
		return fmt.Errorf("%s: %w", c.cfg.keyFile(), err)
	}
	if err != nil {
		return err
	}
	file := c.cfg.storeLocation().File
	if file == "" {
		return nil // a PostgreSQL database is not copied
	}
	// Each schema version gets its own copy. After a migration that failed halfway, the next start sees a
	// newer version, and must not overwrite the copy that the previous musterd can still use.
	saved := fmt.Sprintf("%s.schema-%d", file, version)
	if err := db.CopySQLite(ctx, c.cfg.storeURL(), saved); err != nil {
		return fmt.Errorf("cannot copy it to %s: %w; check that the directory is writable and has room for a second copy", saved, err)
	}
	c.cfg.Log.Info("saved a copy of the database; delete it when you no longer need to downgrade", "file", saved)
	return nil
}
