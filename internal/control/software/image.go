package software

import (
	"context"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
)

// A comparison is of a variant of an image with a node's report. Neither ever changes.
type comparison struct{ image, arch, list, kernel string }

// CompareImages returns the outdated packages of each image, by digest. The control plane reads no mirror, so
// the newer versions are those that the witnesses have or are offered. These should run muster's images:
// other systems may have sources that a build would not use.
func (s *Service) CompareImages(ctx context.Context, images []api.Image, witnesses []*api.SoftwareSummary) (map[string]api.ImageUpdates, error) {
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
					list, err := db.Load(ctx, s.Read, "reading a package list", func(r *db.ReadTx) (api.PackageList, error) { return FindList(r, key.list) })
					if err != nil {
						return nil, err
					}
					updates = findNewer(v.Packages, list, w.NewestKernel)
				}
				compared[key], result.Unchecked = updates, ""
				for _, u := range updates {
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

// findNewer returns an update for each of an image's packages of which a node knows a newer version.
func findNewer(versions map[string]string, node api.PackageList, kernel string) []api.PackageUpdate {
	newer := updateSet{}
	consider := func(name, version string, security bool) {
		if has := versions[name]; has != "" && has != version && !strings.Contains(version, "~bpo") && resource.CompareVersions("apt", version, has) > 0 {
			newer.add(api.PackageUpdate{Name: name, Installed: has, Version: version, Security: security})
		}
	}
	consider(api.KernelPackage, kernel, false)
	for _, p := range node.Packages {
		consider(p.Name, p.Version, false)
	}
	for _, u := range node.Updates {
		consider(u.Name, u.Version, u.Security && u.Installed == versions[u.Name])
	}
	return newer.sorted()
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
