package control

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"

	"muster.internal/api"
	"muster.internal/internal/image"
)

func (s session) Packages(ctx context.Context, f api.PackageFilter) (api.Page[api.AgentPackage], error) {
	return s.store.Packages(ctx, f)
}

// AddPackage publishes a blob as a package. Nodes check that it holds what its name says.
func (s session) AddPackage(ctx context.Context, f api.PackageFile) (api.AgentPackage, error) {
	ref, ok := api.ParsePackageName(f.Name)
	switch {
	case !ok:
		return api.AgentPackage{}, api.Invalid("name", "must be the name that make package gives to a package of muster-host, such as muster-host_1.2.0_amd64.deb")
	case !image.ValidDigest(f.Digest):
		return api.AgentPackage{}, api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	case f.Size <= 0 || f.Size > api.MaxPackageSize:
		return api.AgentPackage{}, api.Invalid("size", "a package must have 1 to %d bytes", api.MaxPackageSize)
	}
	if exists, err := s.keepBlob(ctx, f.Digest); err != nil {
		return api.AgentPackage{}, err
	} else if !exists {
		return api.AgentPackage{}, api.Problemf(api.CodeConflict, "cannot add %s: blob %s is missing; %s", f.Name, f.Digest, s.missingPackageAdvice())
	}
	stored, err := s.blobs.Images.Stat(ctx, f.Digest)
	if err != nil {
		return api.AgentPackage{}, s.blobProblem("find", f.Digest, err)
	}
	if stored.Size != f.Size {
		return api.AgentPackage{}, api.Invalid("size", "blob %s has %d bytes, not %d", f.Digest, stored.Size, f.Size)
	}
	return s.store.SavePackage(ctx, s.now(), s.by, ref, f)
}

func (c *Control) missingPackageAdvice() string {
	if c.store.Shared() && !c.blobs.Shared {
		return "another replica may have it; " + shareBlobsAdvice
	}
	return "upload it with muster package add"
}

// RemovePackages deletes the packages of a version, then the blobs that are no longer referenced.
func (s session) RemovePackages(ctx context.Context, version string) error {
	if err := checkText("version", version); err != nil {
		return err
	}
	if err := s.store.DeletePackages(ctx, s.now(), s.by, version); err != nil {
		return err
	}
	s.collectAfterRemoval(ctx)
	return nil
}

func (s session) findPackage(ctx context.Context, ref api.PackageRef) (api.AgentPackage, error) {
	if err := cmp.Or(checkText("version", ref.Version), checkText("arch", ref.Arch), api.OneOf("format", ref.Format, api.PackageFormats)); err != nil {
		return api.AgentPackage{}, err
	}
	return s.store.Package(ctx, ref)
}

// LinkPackage signs on request, so that signatures follow a rotation of the CA.
func (s session) LinkPackage(ctx context.Context, ref api.PackageRef) (api.SignedPackage, error) {
	if err := s.limitReports(); err != nil {
		return api.SignedPackage{}, err
	}
	p, err := s.findPackage(ctx, ref)
	if err != nil {
		return api.SignedPackage{}, err
	}
	return s.authority.SignPackage(p.PackageRef, p.PackageFile)
}

func (s session) LinkPackageFile(ctx context.Context, ref api.PackageRef) (io.ReadCloser, error) {
	if err := s.limitReports(); err != nil {
		return nil, err
	}
	p, err := s.findPackage(ctx, ref)
	if err != nil {
		return nil, err
	}
	f, err := s.blobs.Images.Open(ctx, p.Digest)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, api.Problemf(api.CodeNotFound, "the file %s is missing from this control plane; %s", p.Name, s.missingPackageAdvice())
	}
	return f, s.blobProblem("read", p.Digest, err)
}
