package control

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"filippo.io/age"

	"muster.internal/internal/control/backup"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/dirowner"
)

// restoreMarker is a file that is in the state directory from the start of a restore to its
// end. The database has a separate marker, because a half-restored database could later be used with
// another state directory.
const restoreMarker = "restore-in-progress"

// checkRestored returns an error if a restore into dir has not finished.
func checkRestored(dir string) error {
	if _, err := os.Lstat(filepath.Join(dir, restoreMarker)); err == nil {
		return fmt.Errorf("a restore into %s is running or was interrupted; "+
			"if it was interrupted, empty the directory and the database, and run musterd restore again", dir)
	}
	return nil
}

// Restore fills an empty state directory and an empty SQLite or PostgreSQL database from a backup
// archive. It migrates the database and leaves it in recovery mode. It verifies the whole archive before
// it writes anything. If a restore does not finish, musterd refuses to start on the result.
func Restore(ctx context.Context, cfg Config, file string, identities []age.Identity) (BackupSummary, error) {
	f, err := os.Open(file)
	if err != nil {
		return BackupSummary{}, fmt.Errorf("cannot restore: %w", err)
	}
	defer f.Close()
	r := &restoreJob{cfg: cfg, files: map[string][]byte{}}
	err = dirowner.As(cfg.Dir, func() error { return r.check(ctx, f, identities) })
	if err != nil {
		return r.BackupSummary, fmt.Errorf("cannot restore %s: %w; nothing was written", file, err)
	}
	err = dirowner.As(cfg.Dir, func() error { return r.write(ctx) })
	if err != nil {
		return r.BackupSummary, fmt.Errorf("cannot restore %s: %w; empty %s and the database before you try again", file, err, cfg.Dir)
	}
	return r.BackupSummary, nil
}

// A restoreJob is the state of one call of Restore.
type restoreJob struct {
	BackupSummary
	cfg     Config
	archive *backup.Archive
	storage *blob.Storage
	files   map[string][]byte // the contents of the archive's files, by the path to write them to
}

// check verifies, without writing anything, that the state directory and the database are empty and the
// archive is intact. It loads the archive's small files, such as the master key, into r.files.
func (r *restoreJob) check(ctx context.Context, f *os.File, identities []age.Identity) error {
	if err := r.checkTarget(ctx); err != nil {
		return err
	}
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if !info.Mode().IsRegular() {
		return errors.New("the archive must be a regular file, because it is read twice")
	}
	r.Bytes = info.Size()
	if r.archive, err = backup.Open(f, r.Bytes, identities); err != nil {
		return err
	}
	if err := r.archive.Read(ctx, backup.Visitor{
		Manifest: func(m backup.Manifest) error {
			r.Manifest = m
			_, err := db.CheckMigrations(m.Migrations)
			return err
		},
		File:  r.keepFile,
		Chunk: func(c db.Chunk) error { r.Rows += len(c.Rows); return nil },
		Blob:  func(string, blob.Info, io.Reader) error { r.Blobs++; return nil },
	}); err != nil {
		return err
	}
	return r.checkMasterKey()
}

// checkTarget returns an error unless the state directory and the database are empty, and the blob storage
// is reachable.
func (r *restoreJob) checkTarget(ctx context.Context) (err error) {
	if err := errors.Join(checkRestored(r.cfg.Dir), r.cfg.CheckStore()); err != nil {
		return err
	}
	entries, err := os.ReadDir(r.cfg.Dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, e := range entries {
		// The history directory may stay, because it records what was revoked since the backup.
		if e.Name() != "lost+found" && e.Name() != recovery.HistoryDir {
			return fmt.Errorf("%s is not empty: it has %s; stop musterd and move the directory away, or use another --dir", r.cfg.Dir, e.Name())
		}
	}
	if err := db.CheckEmpty(ctx, r.cfg.storeURL()); err != nil {
		return err
	}
	// An S3 bucket need not be empty. It may have survived the loss of the database, and blobs are named
	// by their content, so adding them destroys nothing.
	if r.storage, err = blob.Open(r.cfg.Dir, r.cfg.Blobs); err != nil {
		return err
	}
	_, err = r.storage.Images.List(ctx) // only tests that the storage is reachable
	return err
}

func (r *restoreJob) keepFile(name string, content []byte) error {
	switch {
	case name == MasterKeyName:
		r.files[r.cfg.keyFile()] = content
	case slices.Contains(backedUpFiles, name):
		r.files[filepath.Join(r.cfg.Dir, name)] = content
	default:
		return fmt.Errorf("the archive has the unknown file %.64q; use a newer musterd", name)
	}
	return nil
}

// checkMasterKey checks that the archive has a master key. A key file outside the state directory may
// already exist. Such a file is never replaced, so it must already have all of the archive's keys, and
// is then dropped from the files to write.
func (r *restoreJob) checkMasterKey() error {
	path := r.cfg.keyFile()
	if r.files[path] == nil {
		return fmt.Errorf("%w: it has no master key", backup.ErrDamaged)
	}
	existing, err := r.cfg.readMasterKeys()
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	for key := range bytes.Lines(r.files[path]) {
		if !bytes.Contains(keys.FormatMasterKeys(existing), key) {
			return fmt.Errorf("%s lacks a master key that the archive has; move it away, or leave out --master-key-file", path)
		}
	}
	delete(r.files, path)
	return nil
}

// write restores the database, the blobs and the files. If it fails, restoreMarker stays in the directory.
func (r *restoreJob) write(ctx context.Context) error {
	if err := os.MkdirAll(r.cfg.Dir, 0o700); err != nil {
		return err
	}
	lock, err := takeLock(filepath.Join(r.cfg.Dir, "lock"), r.cfg.Dir)
	if err != nil {
		return err
	}
	defer lock.Close()
	marker := filepath.Join(r.cfg.Dir, restoreMarker)
	if err := atomicfile.Replace(marker, nil, 0o600); err != nil {
		return err
	}
	skipped, err := db.Import(ctx, r.cfg.storeURL(), r.Migrations, func(insert func(db.Chunk) error) error {
		return r.archive.Read(ctx, backup.Visitor{Chunk: insert, Blob: func(name string, b blob.Info, content io.Reader) error {
			return r.storage.Store(name).Put(ctx, b.Digest, b.Size, content)
		}})
	})
	if err != nil {
		return err
	}
	for _, table := range skipped {
		r.Warnings = append(r.Warnings, fmt.Sprintf("the table %.64q is not muster's and was not restored", table))
	}
	for path, content := range r.files {
		err := r.cfg.withFile(path, func() error { return atomicfile.Replace(path, content, 0o600) })
		if err != nil {
			return err
		}
	}
	if err := backup.CreateInstallationID(r.cfg.Dir); err != nil {
		return err
	}
	if err := r.enterRecovery(ctx); err != nil {
		return err
	}
	if err := db.FinishImport(ctx, r.cfg.storeURL()); err != nil {
		return err
	}
	return errors.Join(os.Remove(marker), atomicfile.SyncDir(r.cfg.Dir))
}

// enterRecovery migrates the database, puts it in recovery mode, and records in it that the
// restored archive exists as a backup.
func (r *restoreJob) enterRecovery(ctx context.Context) (err error) {
	s, err := openStore(ctx, r.cfg, store.Options{Importing: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	cause := "musterd restore loaded the backup of " + r.CreatedAt.Format(time.RFC3339)
	_, err = NewFeatures(s, r.cfg).Recovery.EnterRecovery(ctx, time.Now(), Local, recovery.Evidence{Cause: cause})
	if err != nil {
		return err
	}
	if len(r.Missing) > 0 {
		return nil // an archive that lacks blobs does not count as a backup
	}
	return s.RecordRestoredBackup(ctx, time.Now(), Local, r.Seq, r.Bytes, r.CreatedAt)
}
