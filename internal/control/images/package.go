package images

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/image"
)

const selectPackages = `SELECT name, version, arch, format, digest, size, added_at, added_by FROM packages`

var (
	packageList            = db.DefineList(&db.List{Name: "packages/list", Key: []db.Key{db.TextKey("name")}, Select: selectPackages})
	packagesOfVersionQuery = db.Define("packages/version", selectPackages+` WHERE version = $1 ORDER BY arch, format`)
	dropPackagesQuery      = db.Define("packages/drop", `DELETE FROM packages WHERE version = $1`)
	addPackageQuery        = db.Define("packages/add", `
INSERT INTO packages (name, version, arch, format, digest, size, added_at, added_by)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8)`)
	packageBlobsQuery = db.Define("packages/blobs", `SELECT digest, name FROM packages`)
)

func findPackages(from db.Querier, version string) ([]api.AgentPackage, error) {
	return db.Select[api.AgentPackage](from, packagesOfVersionQuery, version)
}

// Packages returns one page of the agent's packages.
func (s *Service) Packages(ctx context.Context, f api.PackageFilter) (api.Page[api.AgentPackage], error) {
	q := packageList.Page(f.Paging)
	q.Search(f.Search, "name")
	return db.QueryPage(ctx, s.DB, "listing packages", q, db.Row[api.AgentPackage])
}

// findPackage validates a package reference that an agent has sent, and returns that package.
func (s *Service) findPackage(ctx context.Context, ref api.PackageRef) (api.AgentPackage, error) {
	if err := cmp.Or(
		core.CheckText("version", ref.Version),
		core.CheckText("arch", ref.Arch),
		api.OneOf("format", ref.Format, api.PackageFormats),
	); err != nil {
		return api.AgentPackage{}, err
	}
	return s.Package(ctx, ref)
}

// Package returns one package of the agent. If it does not exist, the error lists the architectures and
// formats in which that version is available.
func (s *Service) Package(ctx context.Context, ref api.PackageRef) (api.AgentPackage, error) {
	var all []api.AgentPackage
	if err := s.Read(ctx, "reading a package", func(r *db.ReadTx) (err error) {
		all, err = findPackages(r, ref.Version)
		return err
	}); err != nil {
		return api.AgentPackage{}, err
	}
	var others []string
	for _, p := range all {
		if p.PackageRef == ref {
			return p, nil
		}
		others = append(others, p.Arch+" "+string(p.Format))
	}
	only := ""
	if len(others) > 0 {
		only = ", only " + strings.Join(others, ", ")
	}
	return api.AgentPackage{}, api.Problemf(api.CodeNotFound,
		"the control plane has no package %s%s; upload it with muster image agent add", ref, only)
}

// AddPackage registers an uploaded blob as a package of the agent. It does not open the package: each
// node checks that the contents match the file name.
func (op Operations) AddPackage(ctx context.Context, f api.PackageFile) (api.AgentPackage, error) {
	ref, ok := api.ParsePackageName(f.Name)
	switch {
	case !ok:
		return api.AgentPackage{}, api.Invalid("name",
			"must be the name that make package gives to a package of muster-host, such as muster-host_1.2.0_amd64.deb")
	case !image.ValidDigest(f.Digest):
		return api.AgentPackage{}, api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	case f.Size <= 0 || f.Size > api.MaxPackageSize:
		return api.AgentPackage{}, api.Invalid("size", "a package must have 1 to %d bytes", api.MaxPackageSize)
	}
	exists, err := op.keepBlob(ctx, f.Digest)
	if err != nil {
		return api.AgentPackage{}, err
	}
	if !exists {
		return api.AgentPackage{}, api.Problemf(api.CodeConflict, "cannot add %s: blob %s is missing; %s",
			f.Name, f.Digest, op.missingPackageAdvice())
	}
	stored, err := op.Blobs.Images.Stat(ctx, f.Digest)
	if err != nil {
		return api.AgentPackage{}, op.blobProblem("find", f.Digest, err)
	}
	if stored.Size != f.Size {
		return api.AgentPackage{}, api.Invalid("size", "blob %s has %d bytes, not %d", f.Digest, stored.Size, f.Size)
	}
	return op.SavePackage(whileKept(ctx, api.ImageFile{Digest: f.Digest}), op.Now(), op.by, ref, f)
}

// SavePackage stores a package whose name and blob the caller has verified.
func (s *Service) SavePackage(
	ctx context.Context, now time.Time, by api.Caller, ref api.PackageRef, f api.PackageFile,
) (p api.AgentPackage, err error) {
	err = s.Write(ctx, "adding a package", now, by, func(t *store.Tx) error {
		all, err := findPackages(t, ref.Version)
		if err != nil {
			return err
		}
		if i := slices.IndexFunc(all, func(p api.AgentPackage) bool { return p.PackageRef == ref }); i >= 0 {
			if all[i].Digest != f.Digest {
				return api.PackageConflict(f.Name, ref)
			}
			p = all[i]
			return nil
		}
		p = api.AgentPackage{PackageRef: ref, PackageFile: f, AddedAt: t.Now, AddedBy: by.String()}
		if _, err := t.Exec(addPackageQuery, p.Name, p.Version, p.Arch, string(p.Format), p.Digest, p.Size, p.AddedAt, p.AddedBy); err != nil {
			return err
		}
		_, err = t.Audit("add_package", "package/"+p.Version, db.Detail{"name": p.Name, "digest": p.Digest})
		return err
	})
	return p, err
}

// RemovePackages deletes the packages of a version, then the blobs that are no longer referenced.
// It fails if the version is in use.
func (op Operations) RemovePackages(ctx context.Context, version string) error {
	if err := core.CheckText("version", version); err != nil {
		return err
	}
	return op.removeWithBlobs(ctx, func() error { return op.deletePackages(ctx, version) })
}

func (op Operations) deletePackages(ctx context.Context, version string) error {
	return op.Write(ctx, "removing packages", op.Now(), op.by, func(t *store.Tx) error {
		all, err := findPackages(t, version)
		if err != nil {
			return err
		}
		if len(all) == 0 {
			return api.Problemf(api.CodeNotFound, "there is no package of version %s; list them with muster image agent ls", version)
		}
		if err := op.checkPackageUnused(t, version); err != nil {
			return err
		}
		var digests []string
		for _, p := range all {
			digests = append(digests, p.Digest)
		}
		if _, err := t.Exec(dropPackagesQuery, version); err != nil {
			return err
		}
		_, err = t.Audit("remove_package", "package/"+version, db.Detail{"digests": digests})
		return err
	})
}

// checkPackageUnused returns a conflict if a node may still be told to install a version of the agent,
// by the version of a module that operators want deployed, by a version that the target blueprint
// still uses, or by the resources declared directly on the node.
func (s *Service) checkPackageUnused(t *store.Tx, version string) error {
	inUse := func(user, next string) error {
		return api.Problemf(api.CodeConflict, "cannot remove the packages of muster-host %s: they are used by %s; %s", version, user, next)
	}
	desired, err := store.FindModules(t, store.DesiredModulesQuery)
	if err != nil {
		return err
	}
	for _, m := range desired {
		runsControlPlane := m.Document.Place.ControlPlane && m.Document.Values["musterd_version"] == version
		if declaresAgent(version, m.Document.ResourceLists()...) || runsControlPlane {
			return inUse("module "+m.Name, "first roll out another version, or remove the module")
		}
	}
	_, b, err := s.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	if b != nil {
		for i := range b.Modules {
			m := &b.Modules[i]
			if !declaresAgent(version, m.ResourceLists()...) {
				continue
			}
			if user := findModuleUser(b, m.Name, m.Version); user != "" {
				return inUse(user, "wait until module "+m.Name+" is rolled out or removed")
			}
		}
	}
	own, err := store.FindActiveOwnDeclarations(t)
	if err != nil {
		return err
	}
	for nodeID, row := range own {
		d, err := s.OpenOwnInEffect(row)
		// A declaration that cannot be decrypted is never delivered, so it needs no package.
		if err != nil && !errors.Is(err, store.ErrUndecryptable) {
			return err
		}
		if declaresAgent(version, d.Resources) {
			return inUse("the declaration of node "+store.NodeTitle(t, nodeID), "first declare another version")
		}
	}
	return nil
}

// findModuleUser names a placement that runs the given version of a module, or a rollout whose undoing
// would return to that version. It returns "" if there is neither.
func findModuleUser(b *api.Blueprint, name string, version int64) string {
	for i := range b.Nodes {
		for k := range b.Nodes[i].Placements {
			if p := &b.Nodes[i].Placements[k]; p.InDeclaration() && p.Module == name && p.Version == version {
				return "placement " + p.Name
			}
		}
	}
	for _, r := range b.Rollouts {
		if !r.State.Ended() && r.Module == name && r.From.Version == version {
			return "the " + r.Title() + " if it is undone"
		}
	}
	return ""
}

// declaresAgent reports whether one of the resources installs the given version of the agent's package.
func declaresAgent(version string, lists ...[]resource.Resource) bool {
	return slices.ContainsFunc(slices.Concat(lists...), func(r resource.Resource) bool {
		return r.Ref() == resource.AgentPackage && r.Package.Version == version
	})
}

func (s *Service) missingPackageAdvice() string {
	if s.Shared() && !s.Blobs.Shared {
		return "another musterd replica may have it; " + ShareBlobsAdvice
	}
	return "upload it with muster image agent add"
}

// LinkPackage gives an agent a package's name, size and digest, with a signature. It signs on each request
// instead of storing the signature, so that signatures stay valid after a rotation of the CA.
func (op Operations) LinkPackage(ctx context.Context, ref api.PackageRef) (api.SignedPackage, error) {
	if err := op.LimitReports(op.by); err != nil {
		return api.SignedPackage{}, err
	}
	p, err := op.findPackage(ctx, ref)
	if err != nil {
		return api.SignedPackage{}, err
	}
	return op.Authority.SignPackage(p.PackageRef, p.PackageFile)
}

// LinkPackageFile opens the file of a package for an agent to download.
func (op Operations) LinkPackageFile(ctx context.Context, ref api.PackageRef) (io.ReadCloser, error) {
	if err := op.LimitReports(op.by); err != nil {
		return nil, err
	}
	p, err := op.findPackage(ctx, ref)
	if err != nil {
		return nil, err
	}
	f, err := op.Blobs.Images.Open(ctx, p.Digest)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, api.Problemf(api.CodeNotFound, "the file %s is missing from this control plane; %s", p.Name, op.missingPackageAdvice())
	}
	return f, op.blobProblem("read", p.Digest, err)
}

// PackageBlobs returns the digests of the agent's packages, each with a file name.
func PackageBlobs(from db.Querier) (map[string]string, error) {
	return db.Map[string, string](from, packageBlobsQuery)
}
