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

// A comparison identifies a variant of an image and the package list and kernel that it is compared with.
// Images and lists are named by their digests and never change, so the result can be cached.
type comparison struct{ image, arch, list, kernel string }

// CompareImages returns the outdated packages of each image, by the image's digest. The control plane reads
// no package mirror, so it learns of newer versions from what the given nodes have installed or are offered.
// Pass only nodes that run muster's images: others may use repositories that an image build would not.
func (s *Service) CompareImages(ctx context.Context, images []api.Image, nodes []*api.SoftwareSummary) (map[string]api.ImageUpdates, error) {
	insecure, err := db.Load(ctx, s.Read, "reading the images' security updates", func(r *db.ReadTx) (map[string][]string, error) {
		return findInsecure(r)
	})
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	results := map[string]api.ImageUpdates{}
	compared := map[comparison][]api.PackageUpdate{} // becomes the new s.compared, so that unused cache entries are dropped
	for _, image := range images {
		if image.Build == nil {
			results[image.Digest] = api.ImageUpdates{Unchecked: "muster did not build it, so its packages are unknown"}
			continue
		}
		result := api.ImageUpdates{Unchecked: "no node that runs an image of Debian " + image.Build.OSVersion + " has checked for updates"}
		newest := updateSet{}
		for _, variant := range image.Variants {
			for _, node := range nodes {
				isSameSystem := node.OSVersion == image.Build.OSVersion && node.Arch == variant.Arch
				if !isSameSystem || !node.UpdatesChecked {
					continue
				}
				key := comparison{image.Digest, variant.Arch, node.ListDigest, node.NewestKernel}
				if _, done := compared[key]; done {
					continue // another node has the same packages
				}
				updates, isCached := s.compared[key]
				if !isCached {
					list, err := s.loadList(ctx, key.list)
					if err != nil {
						return nil, err
					}
					updates = findNewer(variant.Packages, list, node.NewestKernel)
				}
				compared[key] = updates
				result.Unchecked = ""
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

// withoutRepeats returns the items, with at most four of each name. A node has a package once for each architecture,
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

// findNewer returns an update for each of an image's packages of which a node has or is offered a newer
// version, ignoring versions from Debian's backports. The argument versions maps the image's package
// names to their versions, and the argument kernel is the version of the node's newest kernel.
func findNewer(versions map[string]string, node api.PackageList, kernel string) []api.PackageUpdate {
	newer := updateSet{}
	consider := func(name, version string, security bool) {
		inImage := versions[name]
		if inImage == "" || inImage == version {
			return
		}
		isBackport := strings.Contains(version, "~bpo")
		if !isBackport && resource.CompareVersions("apt", version, inImage) > 0 {
			newer.add(api.PackageUpdate{Name: name, Installed: inImage, Version: version, Security: security})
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

// lacksFix reports whether u, an update that a node is offered, is a security fix that an image needs too.
// That is the case if the image's version of the package is no newer than the node's. versions maps the
// image's package names to their versions.
func lacksFix(versions map[string]string, u api.PackageUpdate) bool {
	inImage := versions[u.Name]
	if !u.Security || inImage == "" || u.Installed == "" {
		return false
	}
	return resource.CompareVersions("apt", inImage, u.Installed) <= 0
}

// findInsecure returns the names of each image's packages that are known to lack a security fix, by the
// image's digest. See markInsecure.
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

// markInsecure records which packages of each image lack a security fix that a node is offered. This must be
// stored, because once the nodes have installed the fix, their reports no longer show that it was for security.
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

// add merges u into the set. A package keeps its highest version, and is a security update if any of its
// updates is.
func (s updateSet) add(u api.PackageUpdate) {
	if other, found := s[u.Name]; found {
		u.Security = u.Security || other.Security
		if resource.CompareVersions("apt", other.Version, u.Version) > 0 {
			u.Version = other.Version
		}
	}
	s[u.Name] = u
}

func (s updateSet) sorted() []api.PackageUpdate {
	return slices.SortedFunc(maps.Values(s), func(a, b api.PackageUpdate) int { return strings.Compare(a.Name, b.Name) })
}
