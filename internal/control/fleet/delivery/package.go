package delivery

import (
	"context"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

const selectPackages = `SELECT name, version, arch, format, digest, size, added_at, added_by FROM packages`

var (
	packageList            = db.DefineList(&db.List{Name: "packages/list", Key: []db.Key{db.TextKey("name")}, Select: selectPackages})
	packagesOfVersionQuery = db.Define("packages/version", selectPackages+` WHERE version = $1 ORDER BY arch, format`)
	dropPackagesQuery      = db.Define("packages/drop", `DELETE FROM packages WHERE version = $1`)
	addPackageQuery        = db.Define("packages/add", `
INSERT INTO packages (name, version, arch, format, digest, size, added_at, added_by) VALUES ($1, $2, $3, $4, $5, $6, $7, $8)`)
)

func scanPackage(scan func(...any) error) (p api.AgentPackage, err error) {
	var format string
	var added int64
	err = scan(&p.Name, &p.Version, &p.Arch, &format, &p.Digest, &p.Size, &added, &p.AddedBy)
	p.Format, p.AddedAt = api.PackageFormat(format), db.FromMicros(added)
	return p, err
}

func findPackages(from db.Querier, version string) (all []api.AgentPackage, err error) {
	err = from.Each(packagesOfVersionQuery, []any{version}, func(scan func(...any) error) error {
		p, err := scanPackage(scan)
		all = append(all, p)
		return err
	})
	return all, err
}

// Packages returns one page of the agent's packages.
func (s *Service) Packages(ctx context.Context, f api.PackageFilter) (api.Page[api.AgentPackage], error) {
	q := packageList.Page(f.Paging)
	q.Search(f.Search, "name")
	return db.QueryPage(ctx, s.DB, "listing packages", q, scanPackage)
}

// Package returns one package. If there is none, the error names those of the same version.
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
	return api.AgentPackage{}, api.Problemf(api.CodeNotFound, "the control plane has no package %s%s; upload it with muster package add", ref, only)
}

// PackageBlobs returns the digests of all packages, each with a file name.
func (s *Service) PackageBlobs(ctx context.Context) (used map[string]string, err error) {
	err = s.Read(ctx, "listing the blobs of packages", func(r *db.ReadTx) (err error) {
		used, err = store.PackageBlobs(r)
		return err
	})
	return used, err
}

// AddPackage stores a package whose name and blob the caller has verified.
func (s *Service) AddPackage(ctx context.Context, now time.Time, by api.Caller, ref api.PackageRef, f api.PackageFile) (p api.AgentPackage, err error) {
	err = s.Write(ctx, "adding a package", now, by, func(t *store.Tx) error {
		all, err := findPackages(t, ref.Version)
		if err != nil {
			return err
		}
		if i := slices.IndexFunc(all, func(p api.AgentPackage) bool { return p.PackageRef == ref }); i >= 0 {
			if all[i].Digest != f.Digest {
				return api.Problemf(api.CodeConflict, "cannot add %s: %s already exists with other content; build another version, or run muster package rm %s first", f.Name, ref, ref.Version)
			}
			p = all[i]
			return nil
		}
		p = api.AgentPackage{PackageRef: ref, PackageFile: f, AddedAt: t.Now, AddedBy: by.String()}
		if _, err := t.Exec(addPackageQuery, p.Name, p.Version, p.Arch, string(p.Format), p.Digest, p.Size, db.Micros(p.AddedAt), p.AddedBy); err != nil {
			return err
		}
		_, err = t.Audit("add_package", "package/"+p.Version, db.Detail{"name": p.Name, "digest": p.Digest})
		return err
	})
	return p, err
}

// RemovePackages deletes every package of a version.
func (s *Service) RemovePackages(ctx context.Context, now time.Time, by api.Caller, version string) error {
	return s.Write(ctx, "removing packages", now, by, func(t *store.Tx) error {
		all, err := findPackages(t, version)
		if err != nil {
			return err
		}
		if len(all) == 0 {
			return api.Problemf(api.CodeNotFound, "there is no package of version %s; list them with muster package ls", version)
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
