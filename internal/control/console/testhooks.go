package console

import (
	"maps"
	"slices"
)

// PagePatternsForTest returns the URL pattern of every page.
func PagePatternsForTest() []string { return slices.Sorted(maps.Keys(allPages())) }

// ActionIDsForTest returns the ID of every action.
func ActionIDsForTest() (ids []string) {
	for _, a := range allActions() {
		ids = append(ids, a.ID)
	}
	return ids
}
