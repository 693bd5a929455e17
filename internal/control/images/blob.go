package images

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// Blobs are stored outside the database, so no transaction covers both a manifest and its
// blobs. A lease per blob keeps its deletion from racing with an upload or a backup.
var (
	expireBlobLeasesQuery = db.Define("blob-leases/expire", `DELETE FROM blob_leases WHERE expires_at <= $1`)
	keepBlobQuery         = db.Define("blob-leases/keep", `
INSERT INTO blob_leases (digest, deleting, expires_at) VALUES ($1, false, $2)
ON CONFLICT (digest) DO UPDATE SET expires_at = $2 WHERE NOT blob_leases.deleting`)
	beginBlobDeletionQuery = db.Define("blob-leases/begin-deletion", `
INSERT INTO blob_leases (digest, deleting, expires_at) VALUES ($1, true, $2) ON CONFLICT (digest) DO NOTHING`)
	endBlobDeletionQuery = db.Define("blob-leases/end-deletion", `DELETE FROM blob_leases WHERE digest = $1 AND deleting AND expires_at = $2`)
)

// writeBlobLeases runs f after deleting expired leases. It does not use up the request's
// idempotency key.
func (s *Service) writeBlobLeases(ctx context.Context, name string, now time.Time, f func(*db.Tx) error) error {
	return s.DB.Write(ctx, name, now, api.SystemCaller, func(t *db.Tx) error {
		t.LastSeenOnly = true
		if _, err := t.Exec(expireBlobLeasesQuery, db.Micros(now)); err != nil {
			return err
		}
		return f(t)
	})
}

// KeepBlobs protects blobs from deletion until the given time, whether or not they are
// stored yet. It fails if one is being deleted.
func (s *Service) KeepBlobs(ctx context.Context, now, until time.Time, digests ...string) error {
	return s.writeBlobLeases(ctx, "reserving blobs", now, func(t *db.Tx) error {
		for _, digest := range digests {
			if n, err := t.Exec(keepBlobQuery, digest, db.Micros(until)); err != nil {
				return err
			} else if n == 0 {
				p := api.Problemf(api.CodeUnavailable, "blob %s is being deleted because no image used it; try again in a few minutes", digest)
				p.RetryAfter = 5
				return p
			}
		}
		return nil
	})
}

// BeginBlobDeletion reports whether the caller may delete a blob before the given time. It
// may not if a manifest or a package refers to the blob, or anyone holds its lease.
func (s *Service) BeginBlobDeletion(ctx context.Context, now, until time.Time, digest string) (allowed bool, err error) {
	err = s.writeBlobLeases(ctx, "deleting a blob", now, func(t *db.Tx) error {
		allowed = false
		if used, err := store.ImageBlobs(t); err != nil || used[digest] != "" {
			return err
		}
		if used, err := store.PackageBlobs(t); err != nil || used[digest] != "" {
			return err
		}
		n, err := t.Exec(beginBlobDeletionQuery, digest, db.Micros(until))
		allowed = n == 1
		return err
	})
	return allowed && err == nil, err
}

// EndBlobDeletion releases the lease that BeginBlobDeletion took with the same arguments.
func (s *Service) EndBlobDeletion(ctx context.Context, now, until time.Time, digest string) error {
	return s.writeBlobLeases(ctx, "deleting a blob", now, func(t *db.Tx) error {
		_, err := t.Exec(endBlobDeletionQuery, digest, db.Micros(until))
		return err
	})
}

// ImageBlobs returns the digests that manifests refer to, each with the name of one such image.
func (s *Service) ImageBlobs(ctx context.Context) (used map[string]string, err error) {
	err = s.Read(ctx, "listing the blobs of images", func(r *db.ReadTx) (err error) {
		used, err = store.ImageBlobs(r)
		return err
	})
	return used, err
}
