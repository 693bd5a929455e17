package store

import "muster.internal/api"

// PlacementEnded reports whether s is a final state.
func PlacementEnded(s api.PlacementState) bool {
	return s == api.PlacementRemoved || s == api.PlacementLost
}

// ActionPlacement returns the audit action for a placement entering state s.
func ActionPlacement(s api.PlacementState) string { return string(s) + "_placement" }
