package control

import (
	"context"
	"errors"
	"io/fs"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
)

// blobGrace is how long an unreferenced blob is kept. Clients upload blobs before the
// manifest and skip those that the server already has.
const blobGrace = 24 * time.Hour

// touchBlob reports whether a blob is stored here and, if so, protects it from
// collection for blobGrace.
func (c *Control) touchBlob(digest string) (bool, error) {
	c.collecting.Lock()
	defer c.collecting.Unlock()
	return c.blobs.Touch(digest, c.now())
}

// missingFiles returns the files of an image that are not stored here. It protects the
// others for blobGrace, which is ample time to store the manifest.
func (c *Control) missingFiles(i api.Image) ([]api.ImageFile, error) {
	var ms []api.ImageFile
	for _, f := range image.Files(i) {
		exists, err := c.touchBlob(f.Digest)
		if err != nil {
			return nil, err
		}
		if !exists {
			ms = append(ms, f)
		}
	}
	return ms, nil
}

// collectBlobs deletes blobs that no manifest references, including superseded
// manifests, and that have not been touched for blobGrace. A concurrent AddImage is
// safe because it touches its blobs before storing the manifest: either they are recent
// here, or AddImage finds them missing.
func (c *Control) collectBlobs(ctx context.Context) error {
	manifests, err := c.store.Manifests(ctx)
	if err != nil {
		return err
	}
	referenced := map[string]bool{}
	for _, i := range manifests {
		for _, f := range image.Files(i) {
			referenced[f.Digest] = true
		}
	}
	c.collecting.Lock()
	defer c.collecting.Unlock()
	removed := 0
	err = c.blobs.Sweep(func(digest string) bool {
		if referenced[digest] {
			return true
		}
		touchedAt, err := c.blobs.LastUsed(digest)
		if err != nil {
			return !errors.Is(err, fs.ErrNotExist)
		}
		if c.now().Sub(touchedAt) < blobGrace {
			return true
		}
		removed++
		return false
	})
	if removed > 0 {
		c.log.Info("deleted unreferenced blobs", "blobs", removed)
	}
	return err
}
