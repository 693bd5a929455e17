package resource

import (
	"cmp"
	"strings"

	deb "github.com/knqyf263/go-deb-version"
	rpm "github.com/knqyf263/go-rpm-version"
)

// CompareVersions returns -1, 0 or +1 as package version a is older than, equal to or newer than b.
// It follows Debian's rules if manager is "apt" and both versions are valid under those rules.
// Otherwise it follows RPM's rules, which accept any text.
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

// IsBelow reports whether a package version is older than bound, a version that a person wrote.
// Security advisories often omit the epoch (the "1:" in 1:3.0.7), so the package's epoch is
// ignored if bound has none: 1:3.0.7 is below 3.0.8.
func IsBelow(manager, version, bound string) bool {
	if _, rest, hasEpoch := strings.Cut(version, ":"); hasEpoch && !strings.Contains(bound, ":") {
		version = rest
	}
	return CompareVersions(manager, version, bound) < 0
}

// CutMinimum removes a leading ">=" from a Package.Version, and reports whether it found one.
func CutMinimum(declared string) (version string, isMinimum bool) {
	version, isMinimum = strings.CutPrefix(declared, ">=")
	if isMinimum {
		version = strings.TrimLeft(version, " ")
	}
	return version, isMinimum
}

// MeetsVersion reports whether an installed version satisfies a declared Package.Version. manager
// selects the rules of comparison, as for CompareVersions.
func MeetsVersion(manager, installed, declared string) bool {
	if declared == "" || installed == declared {
		return true
	}
	minimum, isMinimum := CutMinimum(declared)
	return isMinimum && installed != "" && !IsBelow(manager, installed, minimum)
}
