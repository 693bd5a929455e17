package store

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	CurrentImageQuery  = db.Define("images/current", `SELECT manifest, digest, added_at, current FROM images WHERE name = $1 AND current`)
	ImageByDigestQuery = db.Define("images/digest", `SELECT manifest, digest, added_at, current FROM images WHERE digest = $1`)
	StoredImagesQuery  = db.Define("images/kept", `SELECT manifest, digest, added_at, current FROM images`)
)

// SelectSetupImages selects the image of every enrolled boot record whose machine was set
// up by muster. A machine that enrolled from an installed system, or got a cloud image, boots
// from its disk.
const SelectSetupImages = `
SELECT b.server_uuid, b.pi_digest FROM boot_records b JOIN registrations r ON r.server_uuid = b.server_uuid
WHERE b.server_uuid <> '' AND b.state = 'enrolled' AND ` + BootsFromNetwork

// BootsFromNetwork is the SQL condition that the registration with the alias r was set up with a
// network boot image, and not with a cloud image.
const BootsFromNetwork = `r.pi_digest <> '' AND NOT EXISTS (SELECT 1 FROM images i WHERE i.digest = r.pi_digest AND i.kind = 'cloud')`

// FindInitrdOnlyImages returns, by server UUID, the image name of each machine that boots an image
// without a root file system from all its NICs. The other machines have an empty name or no entry. q
// must be SelectSetupImages, optionally with further conditions that use args.
func FindInitrdOnlyImages(from db.Querier, q *db.Query, args ...any) (map[string]string, error) {
	initrdOnly := map[string]string{} // image name by digest
	err := from.Each(StoredImagesQuery, nil, func(scan db.Scan) error {
		i, err := ScanImage(scan)
		if i.InitrdOnly() {
			initrdOnly[i.Digest] = i.Name
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	if len(initrdOnly) == 0 {
		return nil, nil
	}
	names := map[string]string{}
	err = from.Each(q, args, func(scan db.Scan) error {
		var uuid, digest string
		err := scan(&uuid, &digest)
		// Once one of the machine's NICs boots another kind of image, the name stays empty.
		if name, seen := names[uuid]; !seen || name != "" {
			names[uuid] = initrdOnly[digest]
		}
		return err
	})
	return names, err
}

// ScanImage reads a row of an image's manifest, digest, time of addition and whether it is current.
func ScanImage(scan db.Scan) (i api.Image, err error) {
	var manifest, digest string
	var added time.Time
	var current bool
	if err := scan(&manifest, &digest, &added, &current); err != nil {
		return i, err
	}
	if err := json.Unmarshal([]byte(manifest), &i); err != nil {
		return i, fmt.Errorf("image %s: %w", digest, err)
	}
	i.Digest, i.AddedAt, i.Replaced = digest, &added, !current
	return i, nil
}

// FindImage returns the image that q selects for key.
func FindImage(from db.Querier, q *db.Query, key string) (i api.Image, found bool, err error) {
	return db.CollectOne(from, q, []any{key}, ScanImage)
}

// ImageExists reports whether a manifest with the given digest exists.
func ImageExists(from db.Querier, digest string) (bool, error) {
	_, found, err := FindImage(from, ImageByDigestQuery, digest)
	return found, err
}

// MinDigestDigits is the length of the shortest digest that selects an image.
const MinDigestDigits = 12

// FindImageByReference finds an image by its name, by the digest of its manifest, or by both as in
// NAME@DIGEST. The digest may be abbreviated; an ambiguous abbreviation finds nothing.
func FindImageByReference(from db.Querier, ref string) (api.Image, bool, error) {
	if named := api.ParseImageRef(ref); named.Digest != "" {
		i, found, err := FindImageByReference(from, "sha256:"+api.DigestDigits(named.Digest, MinDigestDigits))
		return i, found && i.Name == named.Name, err
	}
	// Try ref as a digest first, so that nobody can hijack a digest by using it as another image's
	// name.
	if digits := api.DigestDigits(ref, MinDigestDigits); digits != "" {
		prefix := "sha256:" + digits
		if len(digits) == 2*sha256.Size {
			return FindImage(from, ImageByDigestQuery, prefix)
		}
		all, err := db.Collect(from, StoredImagesQuery, nil, ScanImage)
		if err != nil {
			return api.Image{}, false, err
		}
		all = slices.DeleteFunc(all, func(i api.Image) bool { return !strings.HasPrefix(i.Digest, prefix) })
		if len(all) > 1 {
			return api.Image{}, false, nil
		}
		if len(all) == 1 {
			return all[0], true, nil
		}
	}
	if strings.HasPrefix(ref, "sha256:") {
		return FindImage(from, ImageByDigestQuery, ref)
	}
	return FindImage(from, CurrentImageQuery, ref)
}

// ResolveImage completes r to a reference with both name and digest, or returns nil if r is empty. If r
// already has both, its digest may be that of an older version of the named image. That way a boot policy
// that is read, edited and written back keeps its image versions. An error is attributed to the given
// field of the request.
func ResolveImage(from db.Querier, field string, r *api.ImageRef) (*api.ImageRef, error) {
	if r == nil || (r.Name == "" && r.Digest == "") {
		return nil, nil
	}
	i, found, err := FindImageByReference(from, cmp.Or(r.Digest, r.Name))
	if err != nil {
		return nil, err
	}
	hasOtherName := r.Name != "" && r.Digest != "" && i.Name != r.Name
	if !found || hasOtherName {
		return nil, api.Invalid(field, "there is no image %s; list images with muster image ls", strings.TrimSpace(r.Name+" "+r.Digest))
	}
	return &api.ImageRef{Name: i.Name, Digest: i.Digest}, nil
}

// CheckPoolImportable returns a validation error for the given field of the request, if the machine
// could not open its storage pool after booting the given image.
func (m *Machine) CheckPoolImportable(field string, image api.Image) error {
	if m.Registration.DiskLayout == nil {
		return nil
	}
	if m.Registration.DiskLayout.LocalBoot && !image.SupportsLocalBoot() {
		return api.Invalid(field, "image %s could not open the pool of machine %s, whose disks have EFI partitions; "+
			"use an image built by this version of muster image build",
			image.Name, cmp.Or(m.Registration.Serial, m.UUID))
	}
	if reason := image.PoolBlocker(*m.Registration.DiskLayout); reason != "" {
		return api.Invalid(field, "image %s could not import the ZFS pool of machine %s: %s; use an image built with muster image build --zfs openzfs",
			image.Name, cmp.Or(m.Registration.Serial, m.UUID), reason)
	}
	return nil
}
