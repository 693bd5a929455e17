package console

// ActionIDs returns the ID of every action.
func ActionIDs() (ids []string) {
	for _, a := range allActions() {
		ids = append(ids, a.ID)
	}
	return ids
}
