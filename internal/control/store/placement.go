package store

import "muster.internal/api"

// ActionPlacement returns the audit action for a placement entering state s.
func ActionPlacement(s api.PlacementState) string { return string(s) + "_placement" }
