package db

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/diskspace"
)

// CopySQLite writes a consistent copy of the SQLite database at url to the file to, which only
// its owner can read. It replaces that file once the copy is durable, and does not migrate.
func CopySQLite(ctx context.Context, url, to string) error {
	d, err := openPools(ctx, url, nil)
	if err != nil {
		return err
	}
	defer d.closePools()
	partial, err := filepath.Abs(to + ".partial") // a relative path could pass for a URI
	if err != nil {
		return err
	}
	size, err := d.Size(ctx)
	if err != nil {
		return err
	}
	if err := diskspace.Check(filepath.Dir(partial), size); err != nil {
		return err
	}
	// SQLite would create the file with wider permissions. It accepts an empty one, but does not sync it.
	f, err := os.OpenFile(partial, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer os.Remove(partial)
	_, err = d.writePool.ExecContext(ctx, "VACUUM INTO ?", partial)
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	if err := os.Rename(partial, to); err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(to))
}
