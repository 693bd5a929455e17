package images

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/image"
	"muster.internal/internal/sys/diskspace"
)

// ImageByDigest returns the image whose manifest has the given digest, which may be abbreviated.
func (s *Service) ImageByDigest(ctx context.Context, digest string) (api.Image, error) {
	if api.DigestDigits(digest, store.MinDigestDigits) == "" {
		return api.Image{}, api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	return s.Image(ctx, digest)
}

// HasBlob reports whether a blob is stored. A client skips the upload of such a blob, so HasBlob also
// protects it from deletion for store.BlobGrace.
func (s *Service) HasBlob(ctx context.Context, digest string) (bool, error) {
	if !image.ValidDigest(digest) {
		return false, api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	// keepBlob writes to the database to protect the blob. Check for the blob first, so that asking for
	// digests that do not exist writes nothing.
	exists, err := s.BlobExists(ctx, digest)
	if err != nil {
		return false, err
	}
	if !exists {
		return false, nil
	}
	return s.keepBlob(ctx, digest)
}

// PutBlob stores the content of r as the blob with the given digest and size, unless that blob is
// already stored. In both cases it protects the blob from deletion for store.BlobGrace.
func (op Operations) PutBlob(ctx context.Context, digest string, size int64, r io.Reader) error {
	if !image.ValidDigest(digest) {
		return api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	if size <= 0 {
		return api.Invalid("size", "a blob must not be empty")
	}
	exists, err := op.keepBlob(ctx, digest)
	if err != nil {
		return err
	}
	if exists {
		return nil
	}
	body := &uploadReader{r: r}
	err = op.Blobs.Images.Put(ctx, digest, size, body)
	if err != nil && body.err != nil {
		op.Log.Info("blob upload was interrupted", "blob", digest, "caller", op.by.String(), "error", body.err)
		return api.Invalid("body", "the upload ended before all %d bytes arrived; nothing was stored", size)
	}
	if errors.As(err, new(*diskspace.ReserveError)) {
		// The disk is nearly full. Blobs of abandoned uploads may be the cause, and they belong to no image
		// that the operator could remove. Delete them now, so that a retry can succeed.
		collect := op.IfMayExpire(op.CollectBlobs)
		if err := op.History.UnlessRecovering(ctx, collect); err != nil {
			op.Log.Error("cannot delete unreferenced blobs", "error", err)
		}
	}
	return op.blobProblem("store", digest, err)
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

// Blob opens a stored blob for reading.
func (s *Service) Blob(ctx context.Context, digest string) (io.ReadCloser, error) {
	if !image.ValidDigest(digest) {
		return nil, api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	f, err := s.Blobs.Images.Open(ctx, digest)
	if !errors.Is(err, fs.ErrNotExist) {
		return f, s.blobProblem("read", digest, err)
	}
	// The message is more specific if an image needs the blob. A failure to find that out is ignored.
	if used, err := s.imageBlobs(ctx); err == nil && used[digest] != "" {
		return nil, api.Problemf(api.CodeNotFound, "cannot read blob %s: files of image %s are missing from this control plane; %s",
			digest, used[digest], s.MissingBlobAdvice())
	}
	return nil, api.Problemf(api.CodeNotFound, "blob %s not found on this control plane", digest)
}

// AddImage stores a manifest. Its blobs must be uploaded first, so that every listed
// image is bootable.
func (op Operations) AddImage(ctx context.Context, i api.Image, replace bool) (api.Image, error) {
	if err := image.Verify(i); err != nil {
		return api.Image{}, err
	}
	missing, err := op.MissingFiles(ctx, i)
	if err != nil {
		return api.Image{}, err
	}
	if len(missing) > 0 {
		p := api.Problemf(api.CodeConflict, "cannot add image %s: some of its blobs are missing; upload them first", i.Name)
		if op.Shared() && !op.Blobs.Shared {
			p.Detail += ". If you did, " + op.MissingBlobAdvice()
		}
		for _, f := range missing {
			p.Errors = append(p.Errors, api.FieldError{Field: f.Role, Message: "blob " + f.Digest + " has not been uploaded"})
		}
		return api.Image{}, p
	}
	i.Digest = image.Digest(i)
	// whileKept makes the write fail if one of the blobs has been deleted since the check above.
	return op.SaveImage(whileKept(ctx, image.Files(i)...), op.Now(), op.by, i, replace)
}

// RemoveImage deletes images as DeleteImage does, then the blobs that are no longer
// referenced.
func (op Operations) RemoveImage(ctx context.Context, name string) error {
	return op.removeWithBlobs(ctx, func() error { return op.DeleteImage(ctx, op.Now(), op.by, name) })
}

var (
	imageList = db.DefineList(&db.List{
		Name:   "images/list",
		Key:    []db.Key{db.TextKey("name"), db.TextKey("digest")},
		Select: `SELECT manifest, digest, added_at, current FROM images`,
	})
	imagesByNameQuery = db.Define("images/named", `SELECT manifest, digest, added_at, current FROM images WHERE name = $1 ORDER BY digest`)

	retireImageQuery = db.Define("images/retire", `UPDATE images SET current = false WHERE name = $1 AND current`)
	addImageQuery    = db.Define("images/add", `
INSERT INTO images (digest, name, current, kind, manifest, added_at) VALUES ($1, $2, true, $3, $4, $5)
ON CONFLICT (digest) DO UPDATE SET current = true`)
	dropImageQuery = db.Define("images/drop", `DELETE FROM images WHERE digest = $1`)

	assignedImagesQuery = db.Define("images/assigned", `
SELECT DISTINCT pi_digest FROM boot_records WHERE pi_digest <> '' AND state <> 'decommissioned'`)

	imageUsersQuery = db.Define("images/users", `
SELECT 'boot record ' || mac FROM boot_records WHERE pi_digest = $1 AND state <> 'decommissioned'
UNION ALL SELECT 'machine ' || server_uuid FROM registrations WHERE pi_digest = $1
ORDER BY 1 LIMIT 4`)
	activeRebootsQuery = db.Define("feed/reboots", `SELECT document FROM rollouts WHERE active AND module = '' ORDER BY seq`)
)

// Images returns one page of images.
func (s *Service) Images(ctx context.Context, f api.ImageFilter) (api.Page[api.Image], error) {
	q := imageList.Page(f.Paging)
	q.Search(f.Search, "name")
	return db.QueryPage(ctx, s.DB, "listing images", q, store.ScanImage)
}

// Manifests returns every image, including those that a newer image of the same name has replaced.
func (s *Service) Manifests(ctx context.Context) ([]api.Image, error) {
	return db.Load(ctx, s.Read, "listing manifests", func(r *db.ReadTx) ([]api.Image, error) {
		return db.Collect(r, store.StoredImagesQuery, nil, store.ScanImage)
	})
}

// BootImages returns the digests of the images that booters must be able to serve: those of the
// boot policy, of boot records and of unfinished rollouts.
func (s *Service) BootImages(ctx context.Context) (digests map[string]bool, err error) {
	err = s.Snapshot(ctx, "listing the images in use", func(r *db.ReadTx) error {
		p, err := store.FindBootPolicy(r)
		if err != nil {
			return err
		}
		refs, err := FindRolloutImages(r)
		if err != nil {
			return err
		}
		digests = map[string]bool{}
		for _, ref := range append(refs, store.ImageRefOrZero(p.EnrollmentImage), store.ImageRefOrZero(p.RescueImage)) {
			digests[ref.Digest] = true
		}
		delete(digests, "")
		assigned, err := db.Select[string](r, assignedImagesQuery)
		for _, digest := range assigned {
			digests[digest] = true
		}
		return err
	})
	return digests, err
}

// Image finds an image by name or by the digest of its manifest.
func (s *Service) Image(ctx context.Context, ref string) (api.Image, error) {
	var i api.Image
	err := s.Read(ctx, "reading an image", func(r *db.ReadTx) (err error) {
		var found bool
		i, found, err = store.FindImageByReference(r, ref)
		if err != nil {
			return err
		}
		if !found {
			return api.Problemf(api.CodeNotFound, "there is no image %s", ref)
		}
		return nil
	})
	return i, err
}

// SaveImage stores a manifest whose digest and blobs the caller has verified. If mayReplace is true, the
// new image may take over the name of an existing image. Boot records and policies that refer to the old
// image keep using it, because they store its digest.
func (s *Service) SaveImage(ctx context.Context, now time.Time, by api.Caller, i api.Image, mayReplace bool) (api.Image, error) {
	if !api.ValidStamp(i.Name) {
		return api.Image{}, api.Invalid("name", "a name must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	if !strings.HasPrefix(i.Digest, "sha256:") || len(i.Digest) != len("sha256:")+64 {
		return api.Image{}, api.Invalid("digest", "a manifest digest must be sha256: followed by 64 hexadecimal digits")
	}
	var added api.Image
	err := s.Write(ctx, "adding an image", now, by, func(t *store.Tx) error {
		at := t.Now
		added = i
		added.AddedAt, added.Replaced = &at, false
		old, found, err := store.FindImage(t, store.ImageByDigestQuery, i.Digest)
		if err != nil {
			return err
		}
		if found {
			if old.Name != i.Name {
				return api.Problemf(api.CodeConflict, "this image already exists as %s", old.Name)
			}
			added = old
			if !old.Replaced {
				return nil
			}
			// The image was replaced earlier, and now takes its name back.
			added.Replaced = false
		}
		if err := checkImageName(t, i, mayReplace); err != nil {
			return err
		}
		manifest, err := json.Marshal(added)
		if err != nil {
			return err
		}
		if _, err := t.Exec(retireImageQuery, i.Name); err != nil {
			return err
		}
		if _, err := t.Exec(addImageQuery, i.Digest, i.Name, string(i.Kind), string(manifest), *added.AddedAt); err != nil {
			return err
		}
		_, err = t.Audit("add_image", "image/"+i.Name, db.Detail{"digest": i.Digest, "kind": i.Kind})
		return err
	})
	return added, err
}

// checkImageName returns an error if another image has the name of i, unless an admin has asked to
// replace that image. People who select an image by name expect to get the same image as before.
func checkImageName(t *store.Tx, i api.Image, replace bool) error {
	old, taken, err := store.FindImage(t, store.CurrentImageQuery, i.Name)
	if err != nil {
		return err
	}
	if !taken {
		return nil
	}
	err = t.Caller.Require(api.ActBootContent, "replace image "+i.Name+" instead of adding one under a new name")
	switch {
	case err != nil:
		return err
	case old.Kind != i.Kind:
		return api.Problemf(api.CodeConflict, "cannot add image %s: the name belongs to a %s image, "+
			"which a %s image cannot replace; choose another name", i.Name, old.Kind, i.Kind)
	case !replace:
		return api.Problemf(api.CodeConflict, "cannot add image %s: the name belongs to image %s, which differs; "+
			"choose another name, or replace that image with --replace", i.Name, display.ShortDigest(old.Digest))
	}
	return nil
}

// DeleteImage deletes every image with the given name. If no image has that name, it treats the name as
// a digest, and deletes the image with that digest. It fails if an image to be deleted is in use.
func (s *Service) DeleteImage(ctx context.Context, now time.Time, by api.Caller, name string) error {
	return s.Write(ctx, "removing an image", now, by, func(t *store.Tx) error {
		deleted, err := db.Collect(t, imagesByNameQuery, []any{name}, store.ScanImage)
		if err != nil {
			return err
		}
		if len(deleted) == 0 {
			i, found, err := store.FindImageByReference(t, name)
			if err != nil {
				return err
			}
			if !found {
				return nil // deleting an image that does not exist succeeds
			}
			deleted = []api.Image{i}
		}
		var digests []string
		for _, i := range deleted {
			users, err := findImageUsers(t, i.Digest)
			if err != nil {
				return err
			}
			if len(users) > 0 {
				next := "assign another image first"
				if i.Kind == api.CloudImage {
					next = "reinstall or remove those machines first"
				}
				return api.Problemf(api.CodeConflict, "image %s (%s) is used by %s; %s",
					i.Name, display.ShortDigest(i.Digest), strings.Join(users, ", "), next)
			}
			if _, err := t.Exec(dropImageQuery, i.Digest); err != nil {
				return err
			}
			digests = append(digests, i.Digest)
		}
		_, err = t.Audit("remove_image", "image/"+deleted[0].Name, db.Detail{"digests": digests})
		return err
	})
}

// findImageUsers returns a few of the policies, rollouts, boot records and machines that use the image.
func findImageUsers(t *store.Tx, digest string) ([]string, error) {
	p, err := store.FindBootPolicy(t)
	if err != nil {
		return nil, err
	}
	var users []string
	if store.ImageRefOrZero(p.EnrollmentImage).Digest == digest || store.ImageRefOrZero(p.RescueImage).Digest == digest {
		users = append(users, "the boot policy")
	}
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return nil, err
	}
	if target != nil {
		usesImage := func(n api.RolloutNode) bool { return n.Image.Digest == digest || n.Previous.Digest == digest }
		for _, r := range target.Rollouts {
			if !r.State.Ended() && slices.ContainsFunc(r.Nodes, usesImage) {
				users = append(users, "the "+r.Title())
			}
		}
	}
	machines, err := db.Select[string](t, imageUsersQuery, digest)
	return append(users, machines...), err
}

// FindRolloutImages returns the images of the unfinished reboot rollouts.
func FindRolloutImages(from db.Querier) (all []api.ImageRef, err error) {
	err = from.Each(activeRebootsQuery, nil, func(scan db.Scan) error {
		type withImage struct{ Image api.ImageRef }
		var r struct { // the part of an api.Rollout that names images
			withImage
			Nodes []withImage // in a rollback, each node returns to an image of its own
		}
		err := scan(db.JSON(&r))
		for _, n := range append(r.Nodes, r.withImage) {
			if n.Image.Digest != "" && !slices.Contains(all, n.Image) {
				all = append(all, n.Image)
			}
		}
		return err
	})
	return all, err
}

// ImageBlobs returns the digests of the blobs that images use, each with the name of one such
// image. Images that have been replaced count too, because machines may still boot them.
func ImageBlobs(from db.Querier) (map[string]string, error) {
	used := map[string]string{}
	err := from.Each(store.StoredImagesQuery, nil, func(scan db.Scan) error {
		i, err := store.ScanImage(scan)
		for _, f := range image.Files(i) {
			used[f.Digest] = i.Name
		}
		return err
	})
	return used, err
}
