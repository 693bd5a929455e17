package software

import (
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/strictjson"
	"muster.internal/internal/control/db"
)

// CheckInstalled returns a CodeInvalid problem if one of the packages is installed on none of the nodes. A name
// may also be that of a source package. The check passes if a node has not reported its packages, because
// that node could have any of them.
func CheckInstalled(from db.Querier, nodeIDs, packages []string) error {
	installed := map[string]bool{}
	seen := map[string]bool{} // the digests of the lists that have been read; many nodes share one list
	isInstalled := func(name string) bool { return installed[name] }
	missing := slices.Clone(packages)
	for _, id := range nodeIDs {
		if len(missing) == 0 {
			return nil
		}
		found, err := db.Collect(from, nodeSoftwareQuery, []any{id}, scanSoftware)
		if err != nil {
			return err
		}
		if len(found) == 0 || found[0].PackageCount <= 0 {
			return nil
		}
		digest := found[0].ListDigest
		if seen[digest] {
			continue
		}
		seen[digest] = true
		stored, err := findList(from, digest)
		if err != nil {
			return err
		}
		list, err := stored.decode("")
		if err != nil {
			return err
		}
		for _, p := range list.Packages {
			installed[p.Name], installed[p.Source] = true, true
		}
		missing = slices.DeleteFunc(missing, isInstalled)
	}
	if len(missing) == 0 || len(nodeIDs) == 0 {
		return nil
	}
	advice := "see muster machine software --package " + missing[0]
	if nearest := strictjson.Nearest(missing[0], slices.Sorted(maps.Keys(installed))); nearest != "" {
		advice = "did you mean " + nearest + "?"
	}
	return api.Invalid("packages", "no selected node has reported a package named or built from %s; %s", missing[0], advice)
}
