package software

import (
	"context"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	insecurePackagesQuery = db.Define("images/insecure", `SELECT digest, insecure FROM images`)
	markInsecureQuery     = db.Define("images/mark-insecure", `UPDATE images SET insecure = $2 WHERE digest = $1`)
)

// A comparison is of a variant of an image with a node's report. Neither ever changes.
type comparison struct{ image, arch, list, kernel string }

// CompareImages returns the outdated packages of each image, by digest. The control plane reads no mirror, so
// the newer versions are those that the witnesses have or are offered. These should run muster's images:
// other systems may have sources that a build would not use.
func (s *Service) CompareImages(ctx context.Context, images []api.Image, witnesses []*api.SoftwareSummary) (map[string]api.ImageUpdates, error) {
	insecure, err := db.Load(ctx, s.Read, "reading the images' security updates", func(r *db.ReadTx) (map[string][]string, error) {
		return findInsecure(r)
	})
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	results, compared := map[string]api.ImageUpdates{}, map[comparison][]api.PackageUpdate{}
	for _, image := range images {
		if image.Build == nil {
			results[image.Digest] = api.ImageUpdates{Unchecked: "muster did not build it, so its packages are unknown"}
			continue
		}
		result := api.ImageUpdates{Unchecked: "no node that runs an image of Debian " + image.Build.OSVersion + " has checked for updates"}
		newest := updateSet{}
		for _, v := range image.Variants {
			for _, w := range witnesses {
				key := comparison{image.Digest, v.Arch, w.ListDigest, w.NewestKernel}
				if _, done := compared[key]; done || !w.UpdatesChecked || w.OSVersion != image.Build.OSVersion || w.Arch != v.Arch {
					continue
				}
				updates, known := s.compared[key]
				if !known {
					list, err := s.loadList(ctx, key.list)
					if err != nil {
						return nil, err
					}
					updates = findNewer(v.Packages, list, w.NewestKernel)
				}
				compared[key], result.Unchecked = updates, ""
				for _, u := range updates {
					u.Security = u.Security || slices.Contains(insecure[image.Digest], u.Name)
					newest.add(u)
				}
			}
		}
		result.Updates = newest.sorted()
		results[image.Digest] = result
	}
	s.compared = compared
	return results, nil
}

func (s *Service) loadList(ctx context.Context, digest string) (api.PackageList, error) {
	stored, err := db.Load(ctx, s.Read, "reading a package list", func(r *db.ReadTx) (storedList, error) { return findList(r, digest) })
	if err != nil {
		return api.PackageList{}, err
	}
	return stored.decode("")
}

// withoutRepeats returns the first few items of each name. A node has a package once for each architecture,
// but could list it thousands of times, and comparing versions is slow.
func withoutRepeats[T any](items []T, name func(T) string) []T {
	const maxRepeats = 4
	seen := map[string]int{}
	return slices.DeleteFunc(slices.Clone(items), func(item T) bool {
		seen[name(item)]++
		return seen[name(item)] > maxRepeats
	})
}

func updateName(u api.PackageUpdate) string { return u.Name }

// findNewer returns an update for each of an image's packages of which a node knows a newer version.
func findNewer(versions map[string]string, node api.PackageList, kernel string) []api.PackageUpdate {
	newer := updateSet{}
	consider := func(name, version string, security bool) {
		if has := versions[name]; has != "" && has != version && !strings.Contains(version, "~bpo") && resource.CompareVersions("apt", version, has) > 0 {
			newer.add(api.PackageUpdate{Name: name, Installed: has, Version: version, Security: security})
		}
	}
	consider(api.KernelPackage, kernel, false)
	for _, p := range withoutRepeats(node.Packages, func(p api.InstalledPackage) string { return p.Name }) {
		consider(p.Name, p.Version, false)
	}
	for _, u := range withoutRepeats(node.Updates, updateName) {
		consider(u.Name, u.Version, lacksFix(versions, u))
	}
	return newer.sorted()
}

// lacksFix reports whether a node's update has a security fix that an image with these versions lacks too.
func lacksFix(versions map[string]string, u api.PackageUpdate) bool {
	has := versions[u.Name]
	return u.Security && has != "" && u.Installed != "" && resource.CompareVersions("apt", has, u.Installed) <= 0
}

// findInsecure returns the names of the packages that markInsecure has recorded, by the image's digest.
func findInsecure(from db.Querier) (map[string][]string, error) {
	all := map[string][]string{}
	err := from.Each(insecurePackagesQuery, nil, func(scan db.Scan) error {
		var digest, names string
		err := scan(&digest, &names)
		all[digest] = strings.Fields(names)
		return err
	})
	return all, err
}

// markInsecure records which packages of each image lack a security fix that a node is offered. Once the nodes
// have installed it, their reports no longer tell.
func markInsecure(t *store.Tx, s api.Software) error {
	if s.OS != "debian" || s.SecurityUpdates == 0 {
		return nil
	}
	images, err := db.Collect(t, store.StoredImagesQuery, nil, store.ScanImage)
	if err != nil {
		return err
	}
	insecure, err := findInsecure(t)
	if err != nil {
		return err
	}
	updates := withoutRepeats(s.Updates, updateName)
	for _, image := range images {
		if image.Build == nil || image.Build.OSVersion != s.OSVersion {
			continue
		}
		names := insecure[image.Digest]
		for _, u := range updates {
			if slices.ContainsFunc(image.Variants, func(v api.ImageVariant) bool { return lacksFix(v.Packages, u) }) && !slices.Contains(names, u.Name) {
				names = append(names, u.Name)
			}
		}
		if len(names) > len(insecure[image.Digest]) {
			if _, err := t.Exec(markInsecureQuery, image.Digest, strings.Join(names, " ")); err != nil {
				return err
			}
		}
	}
	return nil
}

// An updateSet holds the newest update of each package, by name.
type updateSet map[string]api.PackageUpdate

func (s updateSet) add(u api.PackageUpdate) {
	if other, found := s[u.Name]; found {
		if u.Security = u.Security || other.Security; resource.CompareVersions("apt", other.Version, u.Version) > 0 {
			u.Version = other.Version
		}
	}
	s[u.Name] = u
}

func (s updateSet) sorted() []api.PackageUpdate {
	return slices.SortedFunc(maps.Values(s), func(a, b api.PackageUpdate) int { return strings.Compare(a.Name, b.Name) })
}
