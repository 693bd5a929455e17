// Package image handles boot images: manifests that reference content by digest, an
// on-disk store for that content, and building a Linux image from Debian packages.
//
// It serves nothing. Content is identified only by its SHA-256, and is verified before
// it is stored.
package image

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

// roles lists the required and optional file roles for each kind of image.
var roles = map[api.ImageKind]struct{ needed, optional []string }{
	api.LinuxImage:   {needed: []string{"kernel", "initrd"}, optional: []string{"rootfs"}},
	api.SmartOSImage: {needed: []string{"unix", "boot_archive"}, optional: []string{"hash"}},
	api.CloudImage:   {needed: []string{DiskRole}},
}

// Arches lists the supported architectures, by GOARCH name.
var Arches = []string{"amd64", "arm64"}

// Canonical returns the encoding of a manifest that its digest covers: JSON with
// variants sorted by architecture and files by role, without the digest and the
// server-assigned fields.
func Canonical(i api.Image) []byte {
	i.Digest, i.AddedAt, i.Replaced = "", nil, false
	i.Variants = slices.Clone(i.Variants)
	for k, v := range i.Variants {
		v.Files = slices.Clone(v.Files)
		slices.SortStableFunc(v.Files, func(a, b api.ImageFile) int { return cmp.Compare(a.Role, b.Role) })
		i.Variants[k] = v
	}
	slices.SortStableFunc(i.Variants, func(a, b api.ImageVariant) int { return cmp.Compare(a.Arch, b.Arch) })
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	if err := e.Encode(i); err != nil {
		panic(err) // strings and numbers only: cannot fail
	}
	return bytes.TrimSuffix(b.Bytes(), []byte("\n"))
}

// Digest returns a manifest's digest: "sha256:" and the hash of its canonical JSON.
func Digest(i api.Image) string { return DigestOf(Canonical(i)) }

// DigestOf returns the digest of b.
func DigestOf(b []byte) string {
	sum := sha256.Sum256(b)
	return "sha256:" + hex.EncodeToString(sum[:])
}

// ValidDigest reports whether s is "sha256:" followed by 64 lowercase hex digits. A
// valid digest is safe to use as a file name.
func ValidDigest(s string) bool {
	h, ok := strings.CutPrefix(s, "sha256:")
	return ok && len(h) == 64 && strings.Trim(h, "0123456789abcdef") == ""
}

// Verify validates a manifest, including its digest if it has one. The error is an
// *api.Problem that names the field.
func Verify(i api.Image) error {
	if !api.ValidStamp(i.Name) {
		return api.Invalid("name", "%q is not an image name: use at most 64 letters, digits, dots, hyphens and underscores", i.Name)
	}
	role, known := roles[i.Kind]
	if !known {
		return api.Invalid("kind", "%q is not one of linux, smartos, cloud", i.Kind)
	}
	if len(i.Variants) == 0 {
		return api.Invalid("variants", "an image needs a variant for at least one architecture")
	}
	if len(i.Comment) > 1024 {
		return api.Invalid("comment", "is longer than 1024 bytes")
	}
	seen := map[string]bool{}
	for n, v := range i.Variants {
		field := fmt.Sprintf("variants[%d]", n)
		if !slices.Contains(Arches, v.Arch) || seen[v.Arch] {
			return api.Invalid(field+".arch", "%q must be one of %s, each at most once", v.Arch, strings.Join(Arches, ", "))
		}
		seen[v.Arch] = true
		if err := verifyVariant(field, i.Kind, v, role.needed, role.optional); err != nil {
			return err
		}
	}
	if i.Digest != "" && i.Digest != Digest(i) {
		return api.Invalid("digest", "the manifest specifies %s, but its content hashes to %s", i.Digest, Digest(i))
	}
	return nil
}

// verifyVariant validates one variant of an image. The argument field is the variant's path in the
// manifest, for errors. The lists needed and optional hold the roles that the variant's files must and
// may have.
func verifyVariant(field string, kind api.ImageKind, v api.ImageVariant, needed, optional []string) error {
	have := map[string]bool{}
	for n, f := range v.Files {
		at := fmt.Sprintf("%s.files[%d]", field, n)
		isKnownRole := slices.Contains(needed, f.Role) || slices.Contains(optional, f.Role)
		switch {
		case !isKnownRole || have[f.Role]:
			return api.Invalid(at+".role", "%q must be one of %s, each at most once", f.Role, strings.Join(slices.Concat(needed, optional), ", "))
		case !ValidDigest(f.Digest):
			return api.Invalid(at+".digest", "%q is not \"sha256:\" followed by 64 hex digits", f.Digest)
		case f.Size <= 0:
			return api.Invalid(at+".size", "must be a positive size in bytes")
		}
		have[f.Role] = true
	}
	for _, r := range needed {
		if !have[r] {
			return api.Invalid(field+".files", "the %s is missing", r)
		}
	}
	if z := v.ZFS; z != nil {
		hasValidVersion := z.Version == "" || api.ValidStamp(z.Version)
		if !slices.Contains(api.ZFSNames, z.Name) || !hasValidVersion {
			return api.Invalid(field+".zfs", "must name openzfs, zfs-fuse or none, optionally with a version such as 2.3.2")
		}
	}
	for n, a := range v.Args {
		if !api.ValidKernelArg(a) || (kind == api.SmartOSImage && !api.ValidArg(a)) {
			return api.Invalid(fmt.Sprintf("%s.args[%d]", field, n), "%q is not a valid kernel argument for a boot script", a)
		}
		if boot.HarmsPools(a) {
			return api.Invalid(fmt.Sprintf("%s.args[%d]", field, n), "%q would make the platform destroy or import pools", a)
		}
	}
	return verifyDisk(field, kind, v)
}

// Files returns the files of all variants of an image, without duplicate digests.
func Files(i api.Image) []api.ImageFile {
	var fs []api.ImageFile
	seen := map[string]bool{}
	for _, v := range i.Variants {
		for _, f := range v.Files {
			if !seen[f.Digest] {
				seen[f.Digest] = true
				fs = append(fs, f)
			}
		}
	}
	return fs
}
