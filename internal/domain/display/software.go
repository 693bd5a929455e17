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

// PendingUpdates returns the number of a node's pending updates, such as "4 (3 security)". It never
// lets an unknown number pass for zero.
func PendingUpdates(s api.SoftwareSummary) string {
	switch {
	case !s.UpdatesChecked:
		return "unknown"
	case s.SecurityUpdates > 0:
		return fmt.Sprintf("%d (%d security)", s.UpdateCount, s.SecurityUpdates)
	case s.Property("security_updates") == "unknown":
		return fmt.Sprintf("%d (security unknown)", s.UpdateCount)
	}
	return strconv.Itoa(s.UpdateCount)
}

// SoftwareProblems returns what limits the value of a node's report on its software.
func SoftwareProblems(s api.SoftwareSummary) (problems []string) {
	if s.ListDigest == "" {
		return []string{"its agent has not reported its software"}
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

// UpdateNotes returns the words that qualify an update, such as "security, held".
func UpdateNotes(u api.PackageUpdate) string {
	var notes []string
	if u.Security {
		notes = append(notes, "security")
	}
	if u.Held {
		notes = append(notes, "held")
	}
	return strings.Join(notes, ", ")
}

// UpdateOf returns the pending update of an installed package, or zero.
func UpdateOf(l api.PackageList, p api.InstalledPackage) api.PackageUpdate {
	i := slices.IndexFunc(l.Updates, func(u api.PackageUpdate) bool { return u.Name == p.Name && u.Installed == p.Version })
	if i < 0 {
		return api.PackageUpdate{}
	}
	return l.Updates[i]
}
