// Package admission limits every string, list and map in the API's requests; see Bound and Check.
// A node may be broken or compromised, so the methods of Issued also remove its statements about
// things that the control plane never gave to it.
package admission

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Issued is what the control plane has given to one node.
type Issued struct {
	Generation int64           // the generation of the node's newest declaration
	Placements map[string]bool // the IDs of its placements, and of the checks and workloads declared directly on it
}

// Covers reports whether the node was given a declaration with this generation. It also accepts 0,
// which means no declaration.
func (i Issued) Covers(generation int64) bool { return 0 <= generation && generation <= i.Generation }

// Health returns the health results that are about placements, declarations and tasks that were
// issued to the node. Only the first result for a placement counts. The argument is filtered in place.
func (i Issued) Health(all []api.PlacementHealth) []api.PlacementHealth {
	seen := map[string]bool{}
	all = slices.DeleteFunc(all, func(h api.PlacementHealth) bool {
		repeated := seen[h.ID]
		seen[h.ID] = true
		return repeated || !i.Placements[h.ID] || !i.Covers(h.Generation)
	})
	for k := range all {
		all[k].Unknown = "" // only the control plane may set this field
		all[k].Tasks = slices.DeleteFunc(all[k].Tasks, func(r api.TaskResult) bool { return !i.Covers(r.Request) })
	}
	api.BoundWarnings(all)
	return all
}

// Report returns a CodeConflict problem if r is about a generation of the declaration that was never
// issued to the node. Otherwise it removes the entries of r.Reverts whose generation was never issued.
func (i Issued) Report(r *resource.Report) error {
	if !i.Covers(r.Generation) {
		return api.Problemf(api.CodeConflict,
			"the report is about declaration %d, which the control plane's database does not have; "+
				"see muster admin recovery show", r.Generation)
	}
	r.Reverts = slices.DeleteFunc(r.Reverts, func(v resource.Revert) bool { return !i.Covers(v.Generation) })
	return nil
}
