package images

import (
	"context"
	"errors"
	"maps"
	"slices"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/image"
	"muster.internal/internal/sys/diskspace"
)

// Blobs (the files of images and packages) are stored outside the database, so no transaction covers
// both an image's manifest and its blobs. To keep a deletion from racing with an upload, each takes a
// lease on the blob first: a row that expires, and says either "keep" or "deleting".
var (
	expireBlobLeasesQuery = db.Define("blob-leases/expire", `DELETE FROM blob_leases WHERE expires_at <= $1`)
	keepBlobQuery         = db.Define("blob-leases/keep", `
INSERT INTO blob_leases (digest, deleting, expires_at) VALUES ($1, false, $2)
ON CONFLICT (digest) DO UPDATE SET expires_at = $2 WHERE NOT blob_leases.deleting`)
	beginBlobDeletionQuery = db.Define("blob-leases/begin-deletion", `
INSERT INTO blob_leases (digest, deleting, expires_at) VALUES ($1, true, $2) ON CONFLICT (digest) DO NOTHING`)
	releaseBlobQuery     = db.Define("blob-leases/release", `DELETE FROM blob_leases WHERE digest = $1 AND NOT deleting`)
	isBlobKeptQuery      = db.Define("blob-leases/kept", `SELECT digest FROM blob_leases WHERE digest = $1 AND NOT deleting`)
	endBlobDeletionQuery = db.Define("blob-leases/end-deletion", `
DELETE FROM blob_leases WHERE digest = $1 AND deleting AND expires_at = $2`)
)

// writeBlobLeases runs f in a transaction, after deleting expired leases. It bypasses Store.Write, so
// the request's idempotency key stays available for the request's main transaction.
func (s *Service) writeBlobLeases(ctx context.Context, name string, now time.Time, f func(*db.Tx) error) error {
	return s.DB.Write(ctx, name, now, api.SystemCaller, func(t *db.Tx) error {
		t.LastSeenOnly = true // leases are mere bookkeeping, so the commit must not wake the planner
		if _, err := t.Exec(expireBlobLeasesQuery, now); err != nil {
			return err
		}
		return f(t)
	})
}

// LeaseBlob protects a blob from deletion until the given time, whether or not it is
// stored yet. It fails if the blob is being deleted.
func (s *Service) LeaseBlob(ctx context.Context, now, until time.Time, digest string) error {
	return s.writeBlobLeases(ctx, "reserving a blob", now, func(t *db.Tx) error {
		n, err := t.Exec(keepBlobQuery, digest, until)
		if err != nil {
			return err
		}
		if n == 0 {
			p := api.Problemf(api.CodeUnavailable, "blob %s is being deleted because no image used it; try again in a few minutes", digest)
			p.RetryAfter = 5
			return p
		}
		return nil
	})
}

// BeginBlobDeletion takes the lease that allows the caller to delete a blob until the given time, and
// reports whether it got the lease. It does not if a manifest or a package refers to the blob, or if the
// blob already has a lease.
func (s *Service) BeginBlobDeletion(ctx context.Context, now, until time.Time, digest string) (allowed bool, err error) {
	err = s.writeBlobLeases(ctx, "deleting a blob", now, func(t *db.Tx) error {
		allowed = false    // the transaction may be run more than once
		t.Essential = true // deleting must work when the disk is full
		usedByImages, err := ImageBlobs(t)
		if err != nil {
			return err
		}
		if usedByImages[digest] != "" {
			return nil
		}
		usedByPackages, err := PackageBlobs(t)
		if err != nil {
			return err
		}
		if usedByPackages[digest] != "" {
			return nil
		}
		inserted, err := t.Exec(beginBlobDeletionQuery, digest, until)
		allowed = inserted == 1
		return err
	})
	if err != nil {
		return false, err
	}
	return allowed, nil
}

// endBlobDeletion releases the lease that BeginBlobDeletion took with the same arguments.
func (s *Service) endBlobDeletion(ctx context.Context, now, until time.Time, digest string) error {
	return s.writeBlobLeases(ctx, "deleting a blob", now, func(t *db.Tx) error {
		t.Essential = true
		_, err := t.Exec(endBlobDeletionQuery, digest, until)
		return err
	})
}

// imageBlobs returns the digests that manifests refer to, each with the name of one such image.
func (s *Service) imageBlobs(ctx context.Context) (map[string]string, error) {
	return db.Load(ctx, s.Read, "listing the blobs of images", func(r *db.ReadTx) (map[string]string, error) {
		return ImageBlobs(r)
	})
}

const (
	// A replica tries to delete a blob for blobDeletionTimeout. Its lease is much longer, to
	// cover a request that is still in flight and clocks that differ.
	blobDeletionTimeout = time.Minute
	blobDeletionLease   = 10 * time.Minute
)

// ShareBlobsAdvice is the remedy for replicas that each keep blobs in their own directory.
const ShareBlobsAdvice = "replicas must share their images: start each with --blobs s3://BUCKET/PREFIX"

// OpenBlobs opens the blob storage at location; see blob.Open. If the S3 server is down or refuses the
// credentials, it only logs a warning, because running nodes do not need the server.
func (s *Service) OpenBlobs(ctx context.Context, location string) (err error) {
	if s.Blobs, err = blob.Open(s.Dir, location); err != nil {
		return err
	}
	if s.Shared() && !s.Blobs.Shared {
		s.Log.Warn("images and audit archives are stored in this replica's directory, where no other replica can read them; "+
			"if there are several, "+ShareBlobsAdvice, "dir", s.Dir)
	}
	copied, err := s.Blobs.Prepare(ctx)
	if copied > 0 {
		s.Log.Info("copied blobs from the state directory to the bucket", "blobs", copied)
	}
	if errors.Is(err, blob.ErrUnavailable) {
		s.Log.Warn("images cannot be added or downloaded until the S3 storage works", "error", err)
		return nil
	}
	if err != nil {
		return err
	}
	if incomplete, err := s.IncompleteImages(ctx); err != nil {
		s.Log.Warn("cannot check the files of images", "error", err)
	} else if len(incomplete) > 0 {
		s.Log.Warn("files of images are missing; "+s.MissingBlobAdvice(), "images", incomplete, "storage", s.Blobs.Images.String())
	}
	return nil
}

// IncompleteImages returns the sorted names of the images whose files this replica cannot serve.
func (s *Service) IncompleteImages(ctx context.Context) ([]string, error) {
	used, err := s.imageBlobs(ctx)
	if err != nil {
		return nil, err
	}
	stored, err := blob.Digests(ctx, s.Blobs.Images)
	if err != nil {
		return nil, err
	}
	maps.DeleteFunc(used, func(digest, _ string) bool { return stored[digest] })
	return slices.Compact(slices.Sorted(maps.Values(used))), nil
}

// MissingBlobAdvice returns the remedy for a blob that should be stored and is not.
func (s *Service) MissingBlobAdvice() string {
	if s.Shared() && !s.Blobs.Shared {
		return "another musterd replica may have them; " + ShareBlobsAdvice
	}
	return "upload them with muster image add"
}

// blobProblem converts a failure of the storage into an error for callers, and logs the cause.
func (s *Service) blobProblem(verb, digest string, err error) error {
	var p *api.Problem
	var noRoom *diskspace.ReserveError
	switch {
	case errors.As(err, &noRoom):
		p = api.Problemf(api.CodeUnavailable, "cannot %s the blob on musterd's host: %v; free space there, or run muster image rm", verb, noRoom)
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT), errors.Is(err, syscall.EROFS):
		p = api.Problemf(api.CodeUnavailable, "cannot %s the blob: the image disk is full or read-only; "+
			"free space on the control plane's host and upload it again", verb)
	case errors.Is(err, blob.ErrUnavailable):
		p = api.Problemf(api.CodeUnavailable, "cannot %s the blob: %v; see the musterd log for the cause, then try again", verb, blob.ErrUnavailable)
	default:
		return err
	}
	s.Log.Error("cannot "+verb+" blob", "blob", digest, "error", err)
	p.RetryAfter = 30
	return p
}

// BlobExists reports whether the image storage has a blob.
func (s *Service) BlobExists(ctx context.Context, digest string) (bool, error) {
	exists, err := blob.Exists(ctx, s.Blobs.Images, digest)
	return exists, s.blobProblem("find", digest, err)
}

// keepBlob protects a blob from deletion for store.BlobGrace, and then reports whether it is stored. If it
// checked first, another replica could delete the blob before the protection began.
func (s *Service) keepBlob(ctx context.Context, digest string) (bool, error) {
	now := s.Now()
	if err := s.LeaseBlob(ctx, now, now.Add(store.BlobGrace), digest); err != nil {
		return false, err
	}
	return s.BlobExists(ctx, digest)
}

// MissingFiles returns the files of an image that are not stored. It protects all files of the image
// from deletion for store.BlobGrace, which is ample time to store the manifest.
func (s *Service) MissingFiles(ctx context.Context, i api.Image) ([]api.ImageFile, error) {
	var missing []api.ImageFile
	for _, f := range image.Files(i) {
		exists, err := s.keepBlob(ctx, f.Digest)
		if err != nil {
			return nil, err
		}
		if !exists {
			missing = append(missing, f)
		}
	}
	return missing, nil
}

// whileKept returns a context in which a write fails unless all the given files still have the
// lease with which keepBlob protected them from deletion.
// A file loses that lease when the last image or package that used it is removed.
func whileKept(ctx context.Context, files ...api.ImageFile) context.Context {
	return store.WithGuard(ctx, func(t *store.Tx) error {
		for _, f := range files {
			kept, err := t.Get(isBlobKeptQuery, []any{f.Digest}, new(string))
			if err != nil {
				return err
			}
			if !kept {
				return api.Problemf(api.CodeConflict, "blob %s was just deleted with the last image or package that used it; upload it again", f.Digest)
			}
		}
		return nil
	})
}

// usedBlobs maps the digest of each blob in use to the name of an image or package that uses it.
func (s *Service) usedBlobs(ctx context.Context) (map[string]string, error) {
	return db.Load(ctx, s.Snapshot, "listing the blobs in use", func(r *db.ReadTx) (map[string]string, error) {
		used, err := ImageBlobs(r)
		if err != nil {
			return nil, err
		}
		packages, err := PackageBlobs(r)
		maps.Copy(used, packages)
		return used, err
	})
}

// removeWithBlobs calls remove, which deletes images or packages, and then deletes the blobs that nothing
// uses any longer. It does not wait for store.BlobGrace, because the caller may need the space.
func (s *Service) removeWithBlobs(ctx context.Context, remove func() error) error {
	before, err := s.usedBlobs(ctx)
	if err != nil {
		return err
	}
	if err := remove(); err != nil {
		return err
	}
	// Delete no blobs during the recovery from a backup. A blob that seems unused may belong to an
	// image that was added after the backup was taken.
	err = s.History.UnlessRecovering(ctx, func(ctx context.Context) error {
		if err := s.deleteNewlyUnused(ctx, before); err != nil {
			return err
		}
		// Also delete any older unused blobs, if the clock can be trusted to tell their age.
		if err := s.IfMayExpire(s.CollectBlobs)(ctx); err != nil {
			s.Log.Error("cannot delete unreferenced blobs; will retry when the next image or package is removed", "error", err)
		}
		return nil
	})
	if err != nil {
		s.Log.Error("cannot delete the blobs of a removed image or package", "error", err)
		return api.Problemf(api.CodeInternal, "it was removed, but its files stay until a later removal; see the musterd log for the cause")
	}
	return nil
}

// deleteNewlyUnused deletes the blobs that were in use before and no longer are, even if a lease from
// their upload still protects them. before is an earlier result of usedBlobs.
func (s *Service) deleteNewlyUnused(ctx context.Context, before map[string]string) error {
	used, err := s.usedBlobs(ctx)
	if err != nil {
		return err
	}
	for digest := range before {
		if used[digest] != "" {
			continue
		}
		if err := s.writeBlobLeases(ctx, "releasing a blob", s.Now(), func(t *db.Tx) error {
			t.Essential = true
			_, err := t.Exec(releaseBlobQuery, digest)
			return err
		}); err != nil {
			return err
		}
		if err := s.deleteUnusedBlob(ctx, digest); err != nil {
			return err
		}
	}
	return nil
}

// CollectBlobs deletes the blobs that no manifest or package references and that nobody has
// stored or asked for within store.BlobGrace.
func (s *Service) CollectBlobs(ctx context.Context) error {
	used, err := s.usedBlobs(ctx)
	if err != nil {
		return err
	}
	stored, err := s.Blobs.Images.List(ctx)
	if err != nil {
		return err
	}
	for _, b := range stored {
		if used[b.Digest] == "" && s.Now().Sub(b.Stored) >= store.BlobGrace {
			if err := s.deleteUnusedBlob(ctx, b.Digest); err != nil {
				return err
			}
		}
	}
	return nil
}

// deleteUnusedBlob deletes a blob from the storage, unless it is in use or has a lease.
func (s *Service) deleteUnusedBlob(ctx context.Context, digest string) error {
	ctx, cancel := context.WithTimeout(ctx, blobDeletionTimeout)
	defer cancel()
	now := s.Now()
	until := now.Add(blobDeletionLease)
	allowed, err := s.BeginBlobDeletion(ctx, now, until, digest)
	if err != nil {
		return err
	}
	if !allowed {
		return nil
	}
	// If this process was paused after it took the lease, the lease may have expired and the blob may
	// be in use again.
	if s.Now().Sub(now) > blobDeletionTimeout {
		return context.DeadlineExceeded
	}
	if err := s.Blobs.Images.Remove(ctx, digest); err != nil {
		// The failed delete request may still take effect later. Keeping the lease until it expires
		// prevents a new upload of the blob in that time.
		return err
	}
	s.Log.Info("deleted an unreferenced blob", "blob", digest)
	return s.endBlobDeletion(ctx, now, until, digest)
}
