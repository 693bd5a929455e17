package control

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/internal/control/backup"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/store"
	"muster.internal/internal/statedir"
	"muster.internal/internal/sys/diskspace"
)

// backedUpFiles are the files of the state directory, besides the master key, that an archive
// holds if they exist.
var backedUpFiles = []string{"tls/ca.pem", statedir.FirstLoginName}

// A BackupSummary describes an archive that was written or restored.
type BackupSummary struct {
	backup.Manifest
	Rows, Blobs int
	Bytes       int64
	Pruned      []string // the expired archives that were deleted
	Warnings    []string
}

// Backup writes the database, the keys and the blobs to a new file, whether or not musterd is
// running. It does not migrate the database. If blobs are missing, it writes everything else,
// lists them in the summary, and does not record a backup. It first deletes the archives that
// are older than keep; see backup.Prune.
func Backup(ctx context.Context, cfg Config, file string, to []age.Recipient, keep time.Duration) (BackupSummary, error) {
	b := &backupJob{cfg: cfg, recipients: to}
	if err := b.run(ctx, file, keep); errors.Is(err, db.ErrNoDatabase) {
		return b.BackupSummary, fmt.Errorf("cannot back up: %w at %s; use the same --dir and --store as the musterd service", err, cfg.storeLocation())
	} else if errors.As(err, new(*diskspace.ReserveError)) {
		return b.BackupSummary, fmt.Errorf("cannot back up to %s: %w; free space, lower --keep, or write to another disk", file, err)
	} else if err != nil {
		return b.BackupSummary, fmt.Errorf("cannot back up to %s: %w", file, err)
	}
	if len(b.Missing) > 0 {
		return b.BackupSummary, nil
	}
	if !b.currentSchema {
		b.Warnings = append(b.Warnings, "the backup was not recorded in the database, because an older musterd uses it")
	} else if err := withDatabase(ctx, cfg, func(f *Features) error { return f.Core.RecordBackup(ctx, time.Now(), Local, b.Seq, b.Bytes) }); err != nil {
		b.Warnings = append(b.Warnings, "the backup was not recorded in the database: "+err.Error())
	}
	return b.BackupSummary, nil
}

type backupJob struct {
	BackupSummary
	cfg           Config
	recipients    []age.Recipient
	storage       *blob.Storage
	currentSchema bool
	used          []string               // the digests that images and packages refer to
	blobs         map[string][]blob.Info // by store
}

func (b *backupJob) run(ctx context.Context, file string, keep time.Duration) (err error) {
	if keep < 0 {
		return errors.New("--keep must not be negative")
	}
	if _, err := os.Lstat(file); err == nil {
		return errors.New("the file exists; choose a new name")
	}
	if err := errors.Join(b.cfg.CheckStore(), checkRestored(b.cfg.Dir)); err != nil {
		return err
	}
	if b.storage, err = blob.Open(b.cfg.Dir, b.cfg.Blobs); err != nil {
		return err
	}
	// A mistyped --dir must not cost any archive. Other failures of the database may be for lack of space.
	if db.IsMissingFile(b.cfg.storeURL()) {
		return db.ErrNoDatabase
	}
	if b.Pruned, err = backup.Prune(file, time.Now().Add(-keep)); err != nil {
		b.Warnings = append(b.Warnings, "old archives were not deleted: "+err.Error())
	}
	for range maxBackupAttempts {
		b.Bytes, err = backup.WriteFile(file, func(out io.Writer) (bool, error) {
			err := b.write(ctx, out)
			lacksBlob := errors.Is(err, fs.ErrNotExist) || err == nil && len(b.Missing) > 0
			if lacksBlob && b.sawRemoval(ctx) {
				return false, errRemovedMeanwhile
			}
			return len(b.Missing) == 0, err
		})
		if err != errRemovedMeanwhile {
			break
		}
	}
	return err
}

// A removal deletes blobs at once, even those that a running backup needs. The backup then starts over.
const maxBackupAttempts = 3

var errRemovedMeanwhile = errors.New("images or packages kept being removed while they were copied; try again")

// sawRemoval reports whether an image or package of the snapshot has been removed since.
func (b *backupJob) sawRemoval(ctx context.Context) (removed bool) {
	err := db.WithExport(ctx, b.cfg.storeURL(), func(e *db.Export) error {
		used, err := usedBlobs(e)
		removed = slices.ContainsFunc(b.used, func(digest string) bool { return used[digest] == "" })
		return err
	})
	return err == nil && removed
}

func (b *backupJob) write(ctx context.Context, out io.Writer) error {
	var w *backup.Writer
	b.Rows, b.Blobs = 0, 0
	// Blobs never change, so the snapshot need not stay open while they are copied.
	if err := db.WithExport(ctx, b.cfg.storeURL(), func(e *db.Export) (err error) {
		if err := b.describe(ctx, e); err != nil {
			return err
		}
		if w, err = backup.NewWriter(out, b.Manifest, b.recipients); err != nil {
			return err
		}
		return b.writeState(w, e)
	}); err != nil {
		return err
	}
	for _, name := range blob.Names {
		for _, info := range b.blobs[name] {
			if err := b.writeBlob(ctx, w, name, info); err != nil {
				return err
			}
		}
	}
	return w.Close()
}

// describe fills in the manifest and selects the blobs.
func (b *backupJob) describe(ctx context.Context, e *db.Export) (err error) {
	if b.currentSchema, err = db.CheckMigrations(e.Migrations); err != nil {
		return err
	}
	b.Manifest = backup.Manifest{Version: api.Build, CreatedAt: time.Now().UTC().Truncate(time.Second), Migrations: e.Migrations}
	if _, err := e.Get(db.HeadSeqQuery, nil, &b.Seq); err != nil {
		return err
	}
	if b.Seq == 0 { // no server has ever used it
		return db.ErrNoDatabase
	}
	used, err := usedBlobs(e)
	if err != nil {
		return err
	}
	b.used, b.blobs = slices.Collect(maps.Keys(used)), map[string][]blob.Info{}
	for _, name := range blob.Names {
		if b.blobs[name], err = b.storage.Store(name).List(ctx); err != nil {
			return err
		}
	}
	b.blobs[blob.Images] = slices.DeleteFunc(b.blobs[blob.Images], func(i blob.Info) bool { return used[i.Digest] == "" })
	for _, stored := range b.blobs[blob.Images] {
		delete(used, stored.Digest)
	}
	b.Missing = append(b.Missing, slices.Compact(slices.Sorted(maps.Values(used)))...)
	return b.findMissingAuditArchives(e)
}

// usedBlobs returns the digests that images and packages refer to, each with a description.
func usedBlobs(e *db.Export) (map[string]string, error) {
	used, err := images.ImageBlobs(e)
	for digest, name := range used {
		used[digest] = "files of image " + name
	}
	if err != nil {
		return used, err
	}
	packages, err := images.PackageBlobs(e)
	for digest, name := range packages {
		used[digest] = "package " + name
	}
	return used, err
}

func (b *backupJob) findMissingAuditArchives(e *db.Export) error {
	archives, err := e.AuditArchives()
	missing := slices.DeleteFunc(archives, func(a db.Archive) bool {
		_, stored := slices.BinarySearchFunc(b.blobs[blob.Audit], a.Digest, func(i blob.Info, digest string) int { return strings.Compare(i.Digest, digest) })
		return stored
	})
	if len(missing) > 0 {
		b.Missing = append(b.Missing, fmt.Sprintf("%s between entries %d and %d", api.Count(len(missing), "audit archive"), missing[0].First, missing[len(missing)-1].Last))
	}
	return err
}

// writeState writes the files and the database.
func (b *backupJob) writeState(w *backup.Writer, e *db.Export) error {
	masters, err := keys.ReadMasterKeys(b.cfg.keyFile())
	if err != nil {
		return fmt.Errorf("cannot read the master key: %w; use the same --dir and --master-key-file as the musterd service", err)
	}
	if err := w.AddFile(MasterKeyName, keys.FormatMasterKeys(masters)); err != nil {
		return err
	}
	for _, name := range backedUpFiles {
		content, err := os.ReadFile(filepath.Join(b.cfg.Dir, name))
		if err == nil {
			err = w.AddFile(name, content)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return e.EachChunk(func(c db.Chunk) error {
		// Checking the snapshot itself also catches a rotation of the key during the backup.
		if err := store.CheckExportedMasterKeys(c, masters); err != nil {
			return err
		}
		b.Rows += len(c.Rows)
		return w.AddChunk(c)
	})
}

func (b *backupJob) writeBlob(ctx context.Context, w *backup.Writer, name string, info blob.Info) error {
	from := b.storage.Store(name)
	content, err := from.Open(ctx, info.Digest)
	if err != nil {
		return err
	}
	defer content.Close()
	b.Blobs++
	if err = w.AddBlob(ctx, name, info, content); api.IsCode(err, api.CodeInvalid) {
		return fmt.Errorf("blob %s in %s is damaged; replace it with a good copy, or delete it", info.Digest, from)
	}
	return err
}
