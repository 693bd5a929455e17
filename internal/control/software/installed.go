package software

import (
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/strictjson"
	"muster.internal/internal/control/db"
)

// CheckInstalled returns a CodeInvalid problem if none of the nodes has one of the packages or source packages.
// A node that has not reported its packages may have any.
func CheckInstalled(from db.Querier, nodeIDs, packages []string) error {
	installed, seen := map[string]bool{}, map[string]bool{}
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
