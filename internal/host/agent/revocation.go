package agent

import (
	"maps"
	"slices"

	"muster.internal/api/resource"
)

// The agent remembers the access that declarations took away, because it is the only party that
// outlasts a revert, a rollback and a restore of the control plane's database.

// maxRevocations bounds that memory. The oldest are forgotten first.
const maxRevocations = 4096

// revocationsAfter returns the revocations once d has replaced the newest declaration. It adds what d
// takes away, and drops what d gives again by a later decision.
func (h PersistedState) revocationsAfter(d *resource.Declaration) []resource.Revocation {
	was, is := h.Sent().Split(), d.Split()
	own := is[resource.OwnPart].Version
	given, newest := map[resource.Access]*resource.Part{}, map[string]int64{}
	for _, c := range is {
		newest[c.Module] = max(newest[c.Module], c.Version)
		for _, r := range c.All {
			for _, a := range r.Access(c.Module) {
				if other := given[a]; other == nil || other.Version < c.Version {
					given[a] = &c.Part
				}
			}
		}
	}
	added := slices.Clone(d.Revocations)
	for _, id := range slices.Sorted(maps.Keys(was)) {
		revocation := resource.Revocation{Version: was[id].Version, Placement: id}
		if now := is[id]; now != nil {
			revocation = resource.Revocation{Version: now.Version, OwnVersion: own}
		} else if was[id].Resumable {
			continue
		}
		for _, r := range was[id].All {
			for _, revocation.Access = range r.Access(was[id].Module) {
				if given[revocation.Access] == nil && !r.User.IsService() {
					added = append(added, revocation)
				}
			}
		}
	}
	all, position := slices.Clone(h.Revocations), map[resource.Access]int{}
	for i, r := range all {
		position[r.Access] = i
		// The module has returned without the access, so no placement of an older version may give it.
		if r.Placement != "" && given[r.Access] == nil && newest[r.Module] > r.Version {
			all[i] = resource.Revocation{Access: r.Access, Version: newest[r.Module], OwnVersion: own}
		}
	}
	for _, r := range added {
		if i, known := position[r.Access]; !known {
			position[r.Access], all = len(all), append(all, r)
		} else if r.Version > all[i].Version {
			all[i] = r
		}
	}
	all = slices.DeleteFunc(all, func(r resource.Revocation) bool {
		return given[r.Access] != nil && r.YieldsTo(given[r.Access], own)
	})
	return all[max(0, len(all)-maxRevocations):]
}
