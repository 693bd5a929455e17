package resource

import (
	"cmp"
	"strings"

	deb "github.com/knqyf263/go-deb-version"
	rpm "github.com/knqyf263/go-rpm-version"
)

// CompareVersions returns -1, 0 or +1 as package version a is older than, equal to or newer than b.
// It follows Debian's rules if manager is "apt", and otherwise RPM's, which accept any text.
func CompareVersions(manager, a, b string) int {
	if manager == "apt" {
		x, errA := deb.NewVersion(a)
		y, errB := deb.NewVersion(b)
		if errA == nil && errB == nil {
			return cmp.Compare(x.Compare(y), 0)
		}
	}
	return rpm.NewVersion(a).Compare(rpm.NewVersion(b))
}

// IsBelow reports whether version is older than a bound that a person wrote. Advisories often omit
// the epoch, so a bound without one takes that of version: 1:3.0.7 is below 3.0.8.
func IsBelow(manager, version, bound string) bool {
	if _, rest, hasEpoch := strings.Cut(version, ":"); hasEpoch && !strings.Contains(bound, ":") {
		version = rest
	}
	return CompareVersions(manager, version, bound) < 0
}

// CutMinimum returns a Package.Version without the operator of a minimum, and whether it had that.
func CutMinimum(declared string) (version string, isMinimum bool) {
	if version, isMinimum = strings.CutPrefix(declared, ">="); isMinimum {
		version = strings.TrimLeft(version, " ")
	}
	return version, isMinimum
}

// MeetsVersion reports whether an installed version satisfies a Package.Version.
func MeetsVersion(manager, installed, declared string) bool {
	minimum, isMinimum := CutMinimum(declared)
	return declared == "" || installed == declared || isMinimum && installed != "" && !IsBelow(manager, installed, minimum)
}
