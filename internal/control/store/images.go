package store

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"muster.internal/api"
)

var (
	imageCurrent  = define("images/current", `SELECT manifest, digest, added_at FROM images WHERE name = $1 AND current`)
	imageByDigest = define("images/digest", `SELECT manifest, digest, added_at FROM images WHERE digest = $1`)
	imagesAll     = define("images/list", `SELECT manifest, digest, added_at FROM images WHERE current ORDER BY name`)
	imagesKept    = define("images/kept", `SELECT manifest, digest, added_at FROM images`)
	imagesNamed   = define("images/named", `SELECT manifest, digest, added_at FROM images WHERE name = $1 ORDER BY digest`)

	retireImage = define("images/retire", `UPDATE images SET current = false WHERE name = $1 AND current`)
	addImage    = define("images/add", `
INSERT INTO images (digest, name, current, kind, manifest, added_at) VALUES ($1, $2, true, $3, $4, $5)
ON CONFLICT (digest) DO UPDATE SET current = true`)
	dropImage = define("images/drop", `DELETE FROM images WHERE digest = $1`)

	machineImages = define("images/of-machine", setupImages+` AND b.server_uuid = $1 ORDER BY b.mac`)
	fleetImages   = define("fleet/images", setupImages+` ORDER BY b.mac`)

	imageUsers = define("images/users", `
SELECT 'boot record ' || mac FROM boot_records WHERE pi_digest = $1 AND state <> 'decommissioned'
UNION ALL SELECT 'machine ' || server_uuid FROM registrations WHERE pi_digest = $1
ORDER BY 1 LIMIT 4`)
)

// setupImages selects the image of every enrolled boot record whose machine was set
// up by muster. A machine that enrolled from an installed system boots that system.
const setupImages = `
SELECT b.server_uuid, b.pi_digest FROM boot_records b JOIN registrations r ON r.server_uuid = b.server_uuid
WHERE b.server_uuid <> '' AND b.state = 'enrolled' AND r.pi_digest <> ''`

// findInitrdOnlyImages returns, by server UUID, the image name of each machine that
// boots an initrd-only image from all its NICs. q is machineImages or fleetImages.
func findInitrdOnlyImages(from source, q *query, args ...any) (map[string]string, error) {
	initrdOnly := map[string]string{} // image name by digest
	err := from.each(imagesKept, nil, func(scan func(...any) error) error {
		i, err := scanImage(scan)
		if i.InitrdOnly() {
			initrdOnly[i.Digest] = i.Name
		}
		return err
	})
	if err != nil || len(initrdOnly) == 0 {
		return nil, err
	}
	names := map[string]string{}
	err = from.each(q, args, func(scan func(...any) error) error {
		var uuid, digest string
		err := scan(&uuid, &digest)
		if name, seen := names[uuid]; !seen || name != "" {
			names[uuid] = initrdOnly[digest]
		}
		return err
	})
	return names, err
}

func scanImage(scan func(...any) error) (i api.Image, err error) {
	var manifest, digest string
	var added int64
	if err := scan(&manifest, &digest, &added); err != nil {
		return i, err
	}
	if err := json.Unmarshal([]byte(manifest), &i); err != nil {
		return i, fmt.Errorf("image %s: %w", digest, err)
	}
	at := fromMicro(added)
	i.Digest, i.AddedAt = digest, &at
	return i, nil
}

func findImage(from source, q *query, key string) (i api.Image, found bool, err error) {
	err = from.each(q, []any{key}, func(scan func(...any) error) error {
		found = true
		i, err = scanImage(scan)
		return err
	})
	return i, found, err
}

// imageKnown reports whether a manifest with the given digest exists.
func imageKnown(from source, digest string) (bool, error) {
	_, found, err := findImage(from, imageByDigest, digest)
	return found, err
}

// byReference finds an image by name or by the digest of its manifest.
func byReference(from source, ref string) (api.Image, bool, error) {
	if strings.HasPrefix(ref, "sha256:") {
		return findImage(from, imageByDigest, ref)
	}
	return findImage(from, imageCurrent, ref)
}

// resolve completes an image reference with both name and digest. If both are given,
// the digest may be any manifest of that name, so a policy that is read, edited and
// written back keeps its images.
func resolve(from source, field string, r *api.ImageRef) (*api.ImageRef, error) {
	if r == nil || r.Name == "" && r.Digest == "" {
		return nil, nil
	}
	key := r.Name
	if r.Digest != "" {
		key = r.Digest
	}
	i, found, err := byReference(from, key)
	if err != nil {
		return nil, err
	}
	if !found || r.Name != "" && i.Name != r.Name {
		return nil, api.Invalid(field, "there is no image %s; list images with muster image ls", strings.TrimSpace(r.Name+" "+r.Digest))
	}
	return &api.ImageRef{Name: i.Name, Digest: i.Digest}, nil
}

// Images returns the newest image of each name.
func (s *Store) Images(ctx context.Context) ([]api.Image, error) {
	is := []api.Image{}
	err := s.read(ctx, "listing images", func(r *reading) error {
		is = is[:0]
		return r.each(imagesAll, nil, func(scan func(...any) error) error {
			i, err := scanImage(scan)
			is = append(is, i)
			return err
		})
	})
	return is, err
}

// Manifests returns every image, including those superseded by a newer image of the
// same name. Machines that resolved the name earlier still boot the old one.
func (s *Store) Manifests(ctx context.Context) ([]api.Image, error) {
	var is []api.Image
	err := s.read(ctx, "listing manifests", func(r *reading) error {
		is = nil
		return r.each(imagesKept, nil, func(scan func(...any) error) error {
			i, err := scanImage(scan)
			is = append(is, i)
			return err
		})
	})
	return is, err
}

// Image finds an image by name or by the digest of its manifest.
func (s *Store) Image(ctx context.Context, ref string) (api.Image, error) {
	var i api.Image
	err := s.read(ctx, "reading an image", func(r *reading) (err error) {
		var found bool
		i, found, err = byReference(r, ref)
		if err == nil && !found {
			err = api.Problemf(api.CodeNotFound, "there is no image %s", ref)
		}
		return err
	})
	return i, err
}

// AddImage stores a manifest whose digest and blobs the caller has verified. Reusing a
// name makes it refer to the new image; references that were already resolved keep the
// old one.
func (s *Store) AddImage(ctx context.Context, now time.Time, by api.Caller, i api.Image) (api.Image, error) {
	if !api.ValidStamp(i.Name) {
		return api.Image{}, api.Invalid("name", "a name must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	if !strings.HasPrefix(i.Digest, "sha256:") || len(i.Digest) != len("sha256:")+64 {
		return api.Image{}, api.Invalid("digest", "a manifest digest must be sha256: followed by 64 hexadecimal digits")
	}
	var added api.Image
	err := s.write(ctx, "adding an image", now, by, func(t *tx) error {
		at := t.now
		added = i
		added.AddedAt = &at
		if old, found, err := findImage(t, imageByDigest, i.Digest); err != nil {
			return err
		} else if found {
			if old.Name != i.Name {
				return api.Problemf(api.CodeConflict, "this image already exists as %s", old.Name)
			}
			added = old
			if newest, _, err := findImage(t, imageCurrent, i.Name); err != nil || newest.Digest == i.Digest {
				return err
			}
		}
		manifest, err := json.Marshal(added)
		if err != nil {
			return err
		}
		if _, err := t.exec(retireImage, i.Name); err != nil {
			return err
		}
		if _, err := t.exec(addImage, i.Digest, i.Name, string(i.Kind), string(manifest), micro(*added.AddedAt)); err != nil {
			return err
		}
		_, err = t.record("add_image", "image/"+i.Name, detail{"digest": i.Digest, "kind": i.Kind})
		return err
	})
	return added, err
}

// RemoveImage deletes every image with the given name. It fails if any of them is in
// use.
func (s *Store) RemoveImage(ctx context.Context, now time.Time, by api.Caller, name string) error {
	return s.write(ctx, "removing an image", now, by, func(t *tx) error {
		var gone []api.Image
		if err := t.each(imagesNamed, []any{name}, func(scan func(...any) error) error {
			i, err := scanImage(scan)
			gone = append(gone, i)
			return err
		}); err != nil {
			return err
		}
		if len(gone) == 0 {
			return nil
		}
		var digests []string
		for _, i := range gone {
			users, err := t.users(i.Digest)
			if err != nil {
				return err
			}
			if len(users) > 0 {
				return api.Problemf(api.CodeConflict, "image %s (%.19s…) is used by %s; assign another image first", name, i.Digest, strings.Join(users, ", "))
			}
			if _, err := t.exec(dropImage, i.Digest); err != nil {
				return err
			}
			digests = append(digests, i.Digest)
		}
		_, err := t.record("remove_image", "image/"+name, detail{"digests": digests})
		return err
	})
}

// users returns a few of the policies, boot records and machines that use the image.
func (t *tx) users(digest string) ([]string, error) {
	p, err := findPolicy(t)
	if err != nil {
		return nil, err
	}
	var users []string
	if ref(p.EnrollmentImage).Digest == digest || ref(p.RescueImage).Digest == digest {
		users = append(users, "the boot policy")
	}
	err = t.each(imageUsers, []any{digest}, func(scan func(...any) error) error {
		var who string
		err := scan(&who)
		users = append(users, who)
		return err
	})
	return users, err
}
