package console

import (
	"maps"
	"slices"
)

// PagePatterns returns the URL pattern of every page.
func PagePatterns() []string { return slices.Sorted(maps.Keys(allPages())) }

// ActionIDs returns the ID of every action.
func ActionIDs() (ids []string) {
	for _, a := range allActions() {
		ids = append(ids, a.ID)
	}
	return ids
}
