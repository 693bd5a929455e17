package display

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// UpdateBlocks returns the causes of blocked updates in words, such as "held, kept back".
func UpdateBlocks(causes ...api.UpdateBlock) string {
	var words []string
	for _, cause := range causes {
		word := strings.ReplaceAll(string(cause), "_", " ")
		if cause == api.UpdateOutranked {
			word += " by a pin or APT::Default-Release"
		}
		words = append(words, word)
	}
	return strings.Join(words, ", ")
}

// BlockedUpdates returns notes, or an error, about the updates that a node's package manager cannot install
// while the node is patched. The argument manager, such as "dnf", selects the commands to suggest.
//
// A package on hold stops the patch with an error, because a hold is usually temporary and has been
// forgotten. Every other cause only produces a note, so that it does not delay the remaining updates: an
// apt pin is a lasting decision, and often only the repository's publisher can supply a missing dependency.
func BlockedUpdates(manager string, updates []api.PackageUpdate) (notes []string, err error) {
	release, simulate := "apt-mark unhold", "apt-get -s install"
	if manager == "dnf" {
		release, simulate = "dnf versionlock delete or by editing excludepkgs", "dnf upgrade --best --assumeno"
	}
	commands := map[api.UpdateBlock]string{
		api.UpdateKeptBack:      simulate,
		api.UpdateOutranked:     "apt-cache policy",
		api.UpdateHalfInstalled: "dpkg --audit",
	}
	for _, cause := range api.UpdateBlocks {
		var names []string
		for _, u := range updates {
			if u.Blocked == cause && !slices.Contains(names, u.Name) {
				names = append(names, u.Name)
			}
		}
		// A long note is truncated later, so list only a few names, to leave room for the cause.
		const maxNames = 4
		list := strings.Join(names, ", ")
		if len(names) > maxNames {
			list = fmt.Sprintf("%s and %d more", strings.Join(names[:maxNames], ", "), len(names)-maxNames)
		}
		switch {
		case len(names) == 0:
		case cause == api.UpdateHeld:
			return nil, fmt.Errorf("a hold prevents the update of %s; release it with %s, or declare the package's exact version to skip it",
				api.ListSome(names), release)
		default:
			notes = append(notes, fmt.Sprintf("%s (%s; see %s %s on the node)", list, UpdateBlocks(cause), commands[cause], names[0]))
		}
	}
	return notes, nil
}
