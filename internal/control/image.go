package control

import (
	"context"
	"errors"
	"io"
	"io/fs"

	"muster.internal/api"
	"muster.internal/internal/image"
)

func (s session) Images(ctx context.Context, f api.ImageFilter) (api.Page[api.Image], error) {
	return s.store.Images(ctx, f)
}

func (s session) Image(ctx context.Context, ref string) (api.Image, error) {
	return s.store.Image(ctx, ref)
}

func (s session) ImageByDigest(ctx context.Context, digest string) (api.Image, error) {
	if !image.ValidDigest(digest) {
		return api.Image{}, api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	return s.store.Image(ctx, digest)
}

func (s session) HasBlob(ctx context.Context, digest string) (bool, error) {
	if !image.ValidDigest(digest) {
		return false, api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	// Look first, so that asking for digests that do not exist stores nothing.
	if exists, err := s.blobExists(ctx, digest); !exists {
		return false, err
	}
	return s.keepBlob(ctx, digest)
}

func (s session) PutBlob(ctx context.Context, digest string, size int64, r io.Reader) error {
	if !image.ValidDigest(digest) {
		return api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	if size <= 0 {
		return api.Invalid("size", "a blob must not be empty")
	}
	if exists, err := s.keepBlob(ctx, digest); exists || err != nil {
		return err
	}
	body := &uploadReader{r: r}
	err := s.blobs.Images.Put(ctx, digest, size, body)
	if err != nil && body.err != nil {
		s.log.Info("blob upload was interrupted", "blob", digest, "caller", s.by.String(), "error", body.err)
		return api.Invalid("body", "the upload ended before all %d bytes arrived; nothing was stored", size)
	}
	return s.blobProblem("store", digest, err)
}

// An uploadReader records read errors, to distinguish a failed upload from a failed
// write.
type uploadReader struct {
	r   io.Reader
	err error
}

func (u *uploadReader) Read(b []byte) (int, error) {
	n, err := u.r.Read(b)
	if err != nil && err != io.EOF {
		u.err = err
	}
	return n, err
}

func (s session) Blob(ctx context.Context, digest string) (io.ReadCloser, error) {
	if !image.ValidDigest(digest) {
		return nil, api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	f, err := s.blobs.Images.Open(ctx, digest)
	if !errors.Is(err, fs.ErrNotExist) {
		return f, s.blobProblem("read", digest, err)
	}
	if used, err := s.store.ImageBlobs(ctx); err == nil && used[digest] != "" {
		return nil, api.Problemf(api.CodeNotFound, "cannot read blob %s: files of image %s are missing from this control plane; %s", digest, used[digest], s.missingBlobAdvice())
	}
	return nil, api.Problemf(api.CodeNotFound, "blob %s not found on this control plane", digest)
}

// AddImage stores a manifest. Its blobs must be uploaded first, so that every listed
// image is bootable.
func (s session) AddImage(ctx context.Context, i api.Image) (api.Image, error) {
	if err := image.Verify(i); err != nil {
		return api.Image{}, err
	}
	missing, err := s.missingFiles(ctx, i)
	if err != nil {
		return api.Image{}, err
	}
	if len(missing) > 0 {
		p := api.Problemf(api.CodeConflict, "cannot add image %s: some of its blobs are missing; upload them first", i.Name)
		if s.store.Shared() && !s.blobs.Shared {
			p.Detail += ". If you did, " + s.missingBlobAdvice()
		}
		for _, f := range missing {
			p.Errors = append(p.Errors, api.FieldError{Field: f.Role, Message: "blob " + f.Digest + " has not been uploaded"})
		}
		return api.Image{}, p
	}
	i.Digest = image.Digest(i)
	return s.store.SaveImage(ctx, s.now(), s.by, i)
}

// RemoveImage deletes all images with the given name, then the blobs that are no longer
// referenced. If blob collection fails, the next removal retries it.
func (s session) RemoveImage(ctx context.Context, name string) error {
	if err := s.store.DeleteImage(ctx, s.now(), s.by, name); err != nil {
		return err
	}
	s.collectAfterRemoval(ctx)
	return nil
}

func (c *Control) collectAfterRemoval(ctx context.Context) {
	if err := c.unlessRecovering(c.collectBlobs)(ctx); err != nil { // in recovery mode, lost images may need them
		c.log.Error("cannot delete unreferenced blobs; will retry when the next image or package is removed", "error", err)
	}
}
