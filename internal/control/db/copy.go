package db

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/diskspace"
	"muster.internal/internal/sys/regularfile"
)

// CopySQLite writes a consistent copy of the SQLite database at url to a file that only its owner can
// read. The last argument is that file's path. An existing file there is replaced only once the copy
// is durable. No schema migrations are run.
func CopySQLite(ctx context.Context, url, to string) error {
	d, err := openPools(ctx, url, nil)
	if err != nil {
		return err
	}
	defer d.closePools()
	partial, err := filepath.Abs(to + ".partial") // SQLite would treat a relative path that starts with "file:" as a URI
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
	// Create the file here, because SQLite would give it wider permissions. VACUUM INTO accepts an
	// existing empty file, but does not sync it.
	f, err := regularfile.Open(partial, os.O_CREATE|os.O_TRUNC|os.O_WRONLY)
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
