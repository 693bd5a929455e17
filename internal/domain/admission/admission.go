// Package admission holds the rules for messages from nodes. A node may be broken or
// compromised, so Bound limits what a message contains, and Issued removes what it says
// about things that the control plane never gave to that node.
package admission

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Issued is what the control plane has given to one node.
type Issued struct {
	Generation int64           // of its newest declaration
	Placements map[string]bool // by ID, including the health checks of its own declaration
}

// Covers reports whether generation is that of a declaration of the node, or 0.
func (i Issued) Covers(generation int64) bool { return 0 <= generation && generation <= i.Generation }

// Health returns the results about the node's own placements, declarations and tasks. Only the
// first result for a placement counts. It modifies all.
func (i Issued) Health(all []api.PlacementHealth) []api.PlacementHealth {
	seen := map[string]bool{}
	all = slices.DeleteFunc(all, func(h api.PlacementHealth) bool {
		repeated := seen[h.ID]
		seen[h.ID] = true
		return repeated || !i.Placements[h.ID] || !i.Covers(h.Generation)
	})
	for k := range all {
		all[k].Unknown = "" // only the control plane says that
		all[k].Tasks = slices.DeleteFunc(all[k].Tasks, func(r api.TaskResult) bool { return !i.Covers(r.Request) })
	}
	api.BoundWarnings(all)
	return all
}

// Report returns a conflict if r is about a declaration that the node never got. Reverts in
// such a declaration are removed from r.
func (i Issued) Report(r *resource.Report) error {
	if !i.Covers(r.Generation) {
		return api.Problemf(api.CodeConflict, "the report is about declaration %d, which the control plane's database does not have; see muster admin recovery show", r.Generation)
	}
	r.Reverts = slices.DeleteFunc(r.Reverts, func(v resource.Revert) bool { return !i.Covers(v.Generation) })
	return nil
}
