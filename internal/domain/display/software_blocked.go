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

// BlockedUpdates says what a patch does about the blocked ones among its updates, on a node with a package manager.
//
// A hold halts it with an error, because a hold is usually temporary and forgotten. The other causes only get
// a note each. A pin is a lasting decision, and a missing dependency can often be supplied only by the
// source's publisher, so neither may keep the remaining fixes from the fleet.
func BlockedUpdates(manager string, updates []api.PackageUpdate) (notes []string, err error) {
	release, simulate := "apt-mark unhold", "apt-get -s install"
	if manager == "dnf" {
		release, simulate = "dnf versionlock delete or by editing excludepkgs", "dnf upgrade --best --assumeno"
	}
	const most = 4 // names in a note
	commands := map[api.UpdateBlock]string{api.UpdateKeptBack: simulate, api.UpdateOutranked: "apt-cache policy", api.UpdateHalfInstalled: "dpkg --audit"}
	for _, cause := range api.UpdateBlocks {
		var names []string
		for _, u := range updates {
			if u.Blocked == cause && !slices.Contains(names, u.Name) {
				names = append(names, u.Name)
			}
		}
		list := strings.Join(names, ", ")
		if len(names) > most { // a note is cut off, and must keep its cause
			list = fmt.Sprintf("%s and %d more", strings.Join(names[:most], ", "), len(names)-most)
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
