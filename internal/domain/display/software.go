package display

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
)

// System returns a node's distribution and release, such as "debian 13".
func System(s api.SoftwareSummary) string { return strings.TrimSpace(s.OS + " " + s.OSVersion) }

// PendingUpdates returns the number of a node's pending updates, such as "4 (3 security)".
// A number that the node could not determine is shown as unknown, never as zero.
func PendingUpdates(s api.SoftwareSummary) string {
	if !s.UpdatesChecked {
		return "unknown"
	}
	var notes []string
	if s.SecurityUpdates > 0 {
		notes = append(notes, fmt.Sprintf("%d security", s.SecurityUpdates))
	} else if s.Property("security_updates") == "unknown" {
		notes = append(notes, "security unknown")
	}
	if s.BlockedUpdates > 0 {
		notes = append(notes, fmt.Sprintf("%d blocked", s.BlockedUpdates))
	}
	if len(notes) == 0 {
		return strconv.Itoa(s.UpdateCount)
	}
	return fmt.Sprintf("%d (%s)", s.UpdateCount, strings.Join(notes, ", "))
}

// SoftwareProblems lists the reasons why a node's report on its software may be incomplete or outdated.
func SoftwareProblems(s api.SoftwareSummary) (problems []string) {
	if s.ListDigest == "" {
		return []string{"its agent has not reported its software since the node booted"}
	}
	if s.RefreshError != "" {
		problems = append(problems, s.RefreshError)
	} else if s.UpdatesChecked && !s.SecuritySource {
		problems = append(problems, "no package source marks security updates")
	}
	for _, what := range s.Unchecked {
		problems = append(problems, "not checked: "+what)
	}
	return problems
}

// UpdateNotes returns the words that qualify an update, such as "security, blocked: held".
func UpdateNotes(u api.PackageUpdate) string {
	var notes []string
	if u.Security {
		notes = append(notes, "security")
	}
	if u.Blocked != "" {
		notes = append(notes, "blocked: "+UpdateBlocks(u.Blocked))
	}
	return strings.Join(notes, ", ")
}

// UpdatesOf returns the pending updates of an installed package.
func UpdatesOf(l api.PackageList, p api.InstalledPackage) (updates []api.PackageUpdate) {
	for _, u := range l.Updates {
		if u.Name != p.Name || u.Installed != p.Version {
			continue
		}
		// An update may change a package's architecture. But if the package is also installed for the update's
		// architecture, the update belongs to that other installation.
		hasUpdateArch := func(other api.InstalledPackage) bool { return other.Name == u.Name && other.Arch == u.Arch }
		if u.Arch == p.Arch || !slices.ContainsFunc(l.Packages, hasUpdateArch) {
			updates = append(updates, u)
		}
	}
	return updates
}

// PackageVersion returns the version of a package, with the version of its source package if that differs.
func PackageVersion(p api.InstalledPackage) string {
	if p.SourceVersion == "" {
		return p.Version
	}
	return p.Version + " (source " + p.SourceVersion + ")"
}
