package api

import (
	"context"
	"io"
	"time"
)

// ImageService manages boot images and the blobs that they consist of. Digests have the form
// "sha256:" followed by 64 hex digits.
type ImageService interface {
	// Images returns all images.
	Images(ctx context.Context) ([]Image, error)
	// Image returns the image with this name or manifest digest.
	Image(ctx context.Context, ref string) (Image, error)
	// HasBlob reports whether a blob is already stored.
	HasBlob(ctx context.Context, digest string) (bool, error)
	// PutBlob stores the content of r, which must match digest and size (in bytes).
	PutBlob(ctx context.Context, digest string, size int64, r io.Reader) error
	// AddImage stores a manifest. All its blobs must be stored first.
	AddImage(ctx context.Context, i Image) (Image, error)
	// RemoveImage deletes the image with this name.
	RemoveImage(ctx context.Context, name string) error
}

// An ImageRef is a platform image by name, with the digest that the name meant
// when it was set; both are kept.
type ImageRef struct {
	Name   string `json:"name"`
	Digest string `json:"digest,omitempty"` // of the manifest: "sha256:…"
}

// An Image is a platform image's manifest.
type Image struct {
	Name     string         `json:"name"`
	Digest   string         `json:"digest,omitempty"` // of the canonical JSON of all else
	Kind     ImageKind      `json:"kind"`
	Variants []ImageVariant `json:"variants"`
	Comment  string         `json:"comment,omitempty"`
	AddedAt  *time.Time     `json:"added_at,omitempty"`
}

// ImageKind chooses how an image is rendered for a boot loader.
type ImageKind string

const (
	LinuxImage   ImageKind = "linux"
	SmartOSImage ImageKind = "smartos"
)

// An ImageVariant is an image's content for one architecture ("amd64",
// "arm64", as Go spells them).
type ImageVariant struct {
	Arch  string      `json:"arch"`
	Files []ImageFile `json:"files"`
	Args  []string    `json:"args,omitempty"` // kernel arguments every boot of it carries
}

// An ImageFile has a role in the boot: kernel, initrd, rootfs (linux); unix,
// boot_archive, hash (smartos).
type ImageFile struct {
	Role   string `json:"role"`
	Digest string `json:"digest"` // "sha256:" and 64 hex digits
	Size   int64  `json:"size"`
}
