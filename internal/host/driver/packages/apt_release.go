package packages

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/internal/domain/inventory"
)

// A source that names a suite such as "stable" begins to serve the next release of the distribution when
// that is published. apt objects only if it still has the source's earlier list, and only until someone
// accepts the change. From then on, even a security update would come from the new release.

// checkRelease returns an error if apt would update an installed package from another release of the
// machine's distribution. It accepts a package that is ahead of the machine's release already, because an
// administrator has then chosen that package from the other release.
func checkRelease(system inventory.Profile, sources map[string]*aptSource, installed []dpkgRecord, policies aptPolicies) error {
	if system.OSVersion == "" || system.OSCodename == "" {
		return nil // a rolling distribution, such as Debian's unstable, has no release to stay on
	}
	own, _, _ := strings.Cut(system.OSCodename, "-")
	isOther := func(s *aptSource) bool {
		return strings.EqualFold(s.origin, system.OS) && s.release != "" && s.release != own
	}
	hasOwnSource := false
	for _, s := range sources {
		hasOwnSource = hasOwnSource || strings.EqualFold(s.origin, system.OS) && s.release == own
	}
	for _, r := range installed {
		policy := policies.of(r)
		if !isNewerDeb(policy.candidate, r.version) {
			continue
		}
		// hasAtLeast reports whether the version, or a newer one, is available without the other releases.
		hasAtLeast := func(version string) bool {
			return slices.ContainsFunc(policy.offers, func(o aptOffer) bool { return !isOther(o.source) && !isNewerDeb(version, o.version) })
		}
		isAhead := hasOwnSource && !hasAtLeast(r.version)
		if isAhead || hasAtLeast(policy.candidate) {
			continue
		}
		i := slices.IndexFunc(policy.offers, func(o aptOffer) bool { return o.version == policy.candidate })
		if i >= 0 {
			from := policy.offers[i].source
			return fmt.Errorf("it runs %s, but apt would update %s from %s, and a patch does not change the release; "+
				"make the source %q name %[1]s, or remove it", own, r.name, from.release, from.name)
		}
	}
	return nil
}
