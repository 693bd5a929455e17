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
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/statedir"
	"muster.internal/internal/sys/dirowner"
	"muster.internal/internal/sys/diskspace"
	"muster.internal/internal/sys/regularfile"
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
// lists the missing blobs in the summary, and does not record in the database that a backup was made.
//
// The archive is encrypted for the recipients in recipientKeys. Before writing, Backup deletes the
// earlier archives whose age exceeds the duration keep; see backup.Prune.
func Backup(ctx context.Context, cfg Config, file string, recipientKeys []age.Recipient, keep time.Duration) (BackupSummary, error) {
	b := &backupJob{cfg: cfg, recipients: recipientKeys}
	err := b.run(ctx, file, keep)
	switch {
	case errors.Is(err, db.ErrNoDatabase):
		return b.BackupSummary, fmt.Errorf("cannot back up: %w at %s; use the same --dir and --store as the musterd service", err, cfg.storeLocation())
	case errors.As(err, new(*diskspace.ReserveError)):
		return b.BackupSummary, fmt.Errorf("cannot back up to %s: %w; free space, lower --keep, or write to another disk", file, err)
	case err != nil:
		return b.BackupSummary, fmt.Errorf("cannot back up to %s: %w", file, err)
	}
	if err := backup.RecordMount(cfg.Dir, filepath.Dir(file)); err != nil {
		b.Warnings = append(b.Warnings, "the next backup cannot check that its disk is mounted: "+err.Error())
	}
	if b.damage != nil {
		return b.BackupSummary, fmt.Errorf("wrote %s, but the database failed its integrity check: %w; "+
			"check the disk, and replace the database by restoring this archive or, if that fails, an earlier one", file, b.damage)
	}
	if len(b.Missing) > 0 {
		return b.BackupSummary, nil
	}
	if !b.hasCurrentSchema {
		b.Warnings = append(b.Warnings, "the backup was not recorded in the database, because an older musterd uses it")
		return b.BackupSummary, nil
	}
	err = withDatabase(ctx, cfg, func(f *Features) error {
		return f.Core.RecordBackup(ctx, time.Now(), Local, b.Seq, b.Bytes)
	})
	if err != nil {
		b.Warnings = append(b.Warnings, "the backup was not recorded in the database: "+err.Error())
	}
	return b.BackupSummary, nil
}

// A backupJob is the state of one call of Backup.
type backupJob struct {
	BackupSummary
	cfg              Config
	recipients       []age.Recipient
	origin           string // see describeOrigin
	storage          *blob.Storage
	hasCurrentSchema bool                   // the database has all migrations that this program knows
	used             []string               // the digests that images and packages refer to
	blobs            map[string][]blob.Info // the blobs to copy, by the name of their store
	damage           error                  // what the integrity check of the database found
	storageFailure   error                  // why an earlier attempt could not read the bucket
}

// run deletes the expired archives and writes the new one.
func (b *backupJob) run(ctx context.Context, file string, keep time.Duration) (err error) {
	if keep < 0 {
		return errors.New("--keep must not be negative")
	}
	if strings.Contains(file, "://") {
		return errors.New("the archive must be a local file; write it to this machine, then copy it")
	}
	if err := dirowner.CheckLinks(filepath.Dir(file)); err != nil {
		return err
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
	// Check that the database exists before pruning, so that a mistyped --dir deletes no archive. Do
	// not open it yet: that can fail on a full disk, where pruning is what frees the space.
	if db.IsMissingFile(b.cfg.storeURL()) {
		return db.ErrNoDatabase
	}
	if err := backup.CheckMounted(b.cfg.Dir, filepath.Dir(file)); err != nil {
		return err
	}
	if b.origin, err = describeOrigin(b.cfg.Dir); err != nil {
		return err
	}
	if b.Pruned, err = backup.Prune(file, b.origin, time.Now().Add(-keep)); err != nil {
		b.Warnings = append(b.Warnings, "old archives were not deleted: "+err.Error())
	}
	for range maxBackupAttempts {
		b.Bytes, err = backup.WriteFile(file, b.origin, func(out io.Writer) (bool, error) {
			// Root creates the archive, but reads the state only with the rights of its owner.
			err := dirowner.As(b.cfg.Dir, func() error { return b.write(ctx, out) })
			if err != nil && !errors.Is(err, fs.ErrNotExist) {
				return false, err
			}
			// A blob may be missing only because its image or package was removed during the backup.
			// In that case, start over with a new snapshot of the database.
			lacksBlob := errors.Is(err, fs.ErrNotExist) || len(b.Missing) > 0
			if lacksBlob && b.sawRemoval(ctx) {
				return false, errRemovedMeanwhile
			}
			isComplete := len(b.Missing) == 0 && b.damage == nil
			return isComplete, err
		})
		if errors.Is(err, blob.ErrUnavailable) {
			b.storageFailure = err // the next attempt saves the database and the keys without the blobs
			continue
		}
		if err != errRemovedMeanwhile {
			break
		}
	}
	return err
}

// describeOrigin returns a text that tells this installation's archives from those of others. It includes
// the host's name, because a copy of the state directory has the same ID. It does not open the database,
// which can fail on a full disk.
func describeOrigin(dir string) (string, error) {
	host, err := os.Hostname()
	if err != nil {
		return "", err
	}
	origin := "host " + host
	err = dirowner.As(dir, func() error {
		cas, _ := pki.ReadDirectory(filepath.Join(dir, "tls")) // a damaged copy of the CA must not prevent a backup
		if len(cas) > 0 {
			origin += ", CA sha256:" + cas[len(cas)-1].Fingerprint()
		}
		// An installation without an ID keeps the origin under which its earlier archives are recorded.
		id, err := backup.ReadInstallationID(dir)
		if id != "" {
			origin += ", installation " + id
		}
		return err
	})
	return origin, err
}

// maxBackupAttempts limits how often a backup starts over. Removing an image or a package deletes its
// blobs immediately, even if a running backup still has to copy them.
const maxBackupAttempts = 3

var errRemovedMeanwhile = errors.New("images or packages kept being removed while they were copied; try again")

// sawRemoval reports whether an image or package has been removed since the backup took its snapshot
// of the database. It reports false if the database cannot be read.
func (b *backupJob) sawRemoval(ctx context.Context) (removed bool) {
	err := dirowner.As(b.cfg.Dir, func() error {
		return db.WithExport(ctx, b.cfg.storeURL(), func(e *db.Export) error {
			used, err := usedBlobs(e)
			removed = slices.ContainsFunc(b.used, func(digest string) bool { return used[digest] == "" })
			return err
		})
	})
	if err != nil {
		return false
	}
	return removed
}

// write writes one complete archive to out.
func (b *backupJob) write(ctx context.Context, out io.Writer) error {
	var w *backup.Writer
	b.Rows, b.Blobs = 0, 0
	// The blobs are copied after the database snapshot is closed. That is safe, because a blob's content
	// never changes.
	if err := db.WithExport(ctx, b.cfg.storeURL(), func(e *db.Export) (err error) {
		// A damaged database is still saved, because its rows may all be intact.
		b.damage = e.CheckIntegrity()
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

// describe fills in the manifest and selects the blobs to copy. It lists in b.Missing the blobs that
// the database refers to and the storage lacks.
func (b *backupJob) describe(ctx context.Context, e *db.Export) (err error) {
	if b.hasCurrentSchema, err = db.CheckMigrations(e.Migrations); err != nil {
		return err
	}
	b.Manifest = backup.Manifest{Version: api.Build, CreatedAt: time.Now().UTC().Truncate(time.Second), Migrations: e.Migrations, Origin: b.origin}
	if _, err := e.Get(db.HeadSeqQuery, nil, &b.Seq); err != nil {
		return err
	}
	if b.Seq == 0 { // the audit log is empty, so no server has ever used this database
		return db.ErrNoDatabase
	}
	if b.storageFailure != nil {
		b.used, b.blobs = nil, nil
		b.Missing = []string{fmt.Sprintf("all images, packages and audit archives (%v)", b.storageFailure)}
		return nil
	}
	used, err := usedBlobs(e)
	if err != nil {
		return err
	}
	b.used = slices.Collect(maps.Keys(used))
	b.blobs = map[string][]blob.Info{}
	for _, name := range blob.Names {
		if b.blobs[name], err = b.storage.Store(name).List(ctx); err != nil {
			return err
		}
	}

	// Skip the image blobs that nothing refers to. Then remove the stored blobs from the map used, which
	// leaves in it the blobs that are referred to but missing.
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
	if err != nil {
		return nil, err
	}
	for digest, name := range used {
		used[digest] = "files of image " + name
	}
	packages, err := images.PackageBlobs(e)
	if err != nil {
		return nil, err
	}
	for digest, name := range packages {
		used[digest] = "package " + name
	}
	return used, nil
}

// findMissingAuditArchives adds one line to b.Missing if the storage lacks any of the audit archives
// that the database lists.
func (b *backupJob) findMissingAuditArchives(e *db.Export) error {
	archives, err := e.AuditArchives()
	if err != nil {
		return err
	}
	stored := map[string]bool{}
	for _, info := range b.blobs[blob.Audit] {
		stored[info.Digest] = true
	}
	missing := slices.DeleteFunc(archives, func(a db.Archive) bool { return stored[a.Digest] })
	if len(missing) > 0 {
		first, last := missing[0].First, missing[len(missing)-1].Last
		b.Missing = append(b.Missing, fmt.Sprintf("%s between entries %d and %d", api.Count(len(missing), "audit archive"), first, last))
	}
	return nil
}

// writeState writes the master key, the other files of the state directory, and the database.
func (b *backupJob) writeState(w *backup.Writer, e *db.Export) error {
	masters, err := b.cfg.readMasterKeys()
	if err != nil {
		return fmt.Errorf("cannot read the master key: %w; use the same --dir and --master-key-file as the musterd service", err)
	}
	if err := w.AddFile(MasterKeyName, keys.FormatMasterKeys(masters)); err != nil {
		return err
	}
	for _, name := range backedUpFiles {
		content, err := regularfile.Read(filepath.Join(b.cfg.Dir, name))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		if err := w.AddFile(name, content); err != nil {
			return err
		}
	}
	return e.EachChunk(func(c db.Chunk) error {
		// Check that the archive has every master key that the database uses. Checking the rows of the
		// snapshot itself also catches a rotation of the key during the backup.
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
	err = w.AddBlob(ctx, name, info, content)
	if api.IsCode(err, api.CodeInvalid) {
		return fmt.Errorf("blob %s in %s is damaged; replace it with a good copy, or delete it", info.Digest, from)
	}
	return err
}
