package control

import (
	"context"
	"errors"
	"maps"
	"slices"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/image"
)

const (
	// blobGrace is how long an unreferenced blob is kept. Clients upload blobs before the
	// manifest and skip those that the server already has.
	blobGrace = 24 * time.Hour
	// A replica tries to delete a blob for blobDeletionTimeout. Its lease is much longer, to
	// cover a request that is still in flight and clocks that differ.
	blobDeletionTimeout = time.Minute
	blobDeletionLease   = 10 * time.Minute
)

const shareBlobsAdvice = "replicas must share their images: start each with --blobs s3://BUCKET/PREFIX"

// openBlobs opens the blob storage. An S3 server that is down does not stop start-up, because
// nodes do not need it; one that refuses the settings does.
func (c *Control) openBlobs(ctx context.Context) (err error) {
	if c.blobs, err = blob.Open(c.cfg.Dir, c.cfg.Blobs); err != nil {
		return err
	}
	if c.store.Shared() && !c.blobs.Shared {
		c.log.Warn("images and audit archives are stored in this replica's directory, where no other replica can read them; if there are several, "+shareBlobsAdvice, "dir", c.cfg.Dir)
	}
	copied, err := c.blobs.Prepare(ctx)
	if copied > 0 {
		c.log.Info("copied blobs from the state directory to the bucket", "blobs", copied)
	}
	if errors.Is(err, blob.ErrUnavailable) && !errors.Is(err, blob.ErrRefused) {
		c.log.Warn("images cannot be added or downloaded until the S3 server responds", "error", err)
		return nil
	}
	if err != nil {
		return err
	}
	if incomplete, err := c.IncompleteImages(ctx); err != nil {
		c.log.Warn("cannot check the files of images", "error", err)
	} else if len(incomplete) > 0 {
		c.log.Warn("files of images are missing; "+c.missingBlobAdvice(), "images", incomplete, "storage", c.blobs.Images.String())
	}
	return nil
}

// IncompleteImages returns the sorted names of the images whose files this replica cannot serve.
func (c *Control) IncompleteImages(ctx context.Context) ([]string, error) {
	used, err := c.store.ImageBlobs(ctx)
	if err != nil {
		return nil, err
	}
	stored, err := blob.Digests(ctx, c.blobs.Images)
	if err != nil {
		return nil, err
	}
	maps.DeleteFunc(used, func(digest, _ string) bool { return stored[digest] })
	return slices.Compact(slices.Sorted(maps.Values(used))), nil
}

// missingBlobAdvice returns the remedy for a blob that should be stored and is not.
func (c *Control) missingBlobAdvice() string {
	if c.store.Shared() && !c.blobs.Shared {
		return "another replica may have them; " + shareBlobsAdvice
	}
	return "upload them with muster image add"
}

// blobProblem converts a failure of the storage into an error for callers, and logs the cause.
func (c *Control) blobProblem(verb, digest string, err error) error {
	var p *api.Problem
	switch {
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT), errors.Is(err, syscall.EROFS):
		p = api.Problemf(api.CodeUnavailable, "cannot %s the blob: the image disk is full or read-only; free space on the control plane's host and upload it again", verb)
	case errors.Is(err, blob.ErrUnavailable):
		p = api.Problemf(api.CodeUnavailable, "cannot %s the blob: %v; see the musterd log for the cause, then try again", verb, blob.ErrUnavailable)
	default:
		return err
	}
	c.log.Error("cannot "+verb+" blob", "blob", digest, "error", err)
	p.RetryAfter = 30
	return p
}

func (c *Control) blobExists(ctx context.Context, digest string) (bool, error) {
	exists, err := blob.Exists(ctx, c.blobs.Images, digest)
	return exists, c.blobProblem("find", digest, err)
}

// keepBlob protects a blob from collection for blobGrace, then reports whether it is stored.
// In the other order, a replica could delete it between the two steps.
func (c *Control) keepBlob(ctx context.Context, digest string) (bool, error) {
	now := c.now()
	if err := c.store.KeepBlobs(ctx, now, now.Add(blobGrace), digest); err != nil {
		return false, err
	}
	return c.blobExists(ctx, digest)
}

// missingFiles returns the files of an image that are not stored. It protects the
// others for blobGrace, which is ample time to store the manifest.
func (c *Control) missingFiles(ctx context.Context, i api.Image) ([]api.ImageFile, error) {
	var ms []api.ImageFile
	for _, f := range image.Files(i) {
		exists, err := c.keepBlob(ctx, f.Digest)
		if err != nil {
			return nil, err
		}
		if !exists {
			ms = append(ms, f)
		}
	}
	return ms, nil
}

// collectBlobs deletes the blobs that no manifest or package references and that nobody has
// stored or asked for within blobGrace.
func (c *Control) collectBlobs(ctx context.Context) error {
	used, err := c.store.ImageBlobs(ctx)
	if err != nil {
		return err
	}
	packages, err := c.store.PackageBlobs(ctx)
	if err != nil {
		return err
	}
	maps.Copy(used, packages)
	stored, err := c.blobs.Images.List(ctx)
	if err != nil {
		return err
	}
	for _, b := range stored {
		if used[b.Digest] == "" && c.now().Sub(b.Stored) >= blobGrace {
			if err := c.deleteUnusedBlob(ctx, b.Digest); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c *Control) deleteUnusedBlob(ctx context.Context, digest string) error {
	ctx, cancel := context.WithTimeout(ctx, blobDeletionTimeout)
	defer cancel()
	now := c.now()
	until := now.Add(blobDeletionLease)
	if allowed, err := c.store.BeginBlobDeletion(ctx, now, until, digest); !allowed {
		return err
	}
	if c.now().Sub(now) > blobDeletionTimeout { // this process was paused
		return context.DeadlineExceeded
	}
	if err := c.blobs.Images.Remove(ctx, digest); err != nil {
		return err // the request may still arrive, so the lease is left to expire
	}
	c.log.Info("deleted an unreferenced blob", "blob", digest)
	return c.store.EndBlobDeletion(ctx, now, until, digest)
}
