package agent

import (
	"maps"
	"slices"

	"muster.internal/api/resource"
)

// A revocation records that a declaration took away some access to the machine: an account, an SSH key
// or a group membership. The agent keeps these records itself, because only its state survives a revert,
// the rollback of a module and a restore of the control plane's database.

// maxRevocations is the number of revocations that the agent keeps. The oldest are dropped first.
const maxRevocations = 4096

// revocationsAfter returns the records of revoked access (accounts, SSH keys and group memberships) that
// the agent must keep once d has replaced its newest declaration. It adds a record for each access that d
// takes away. It drops a record if d grants that access again, unless the grant is older than the revocation.
func (h PersistedState) revocationsAfter(d *resource.Declaration) []resource.Revocation {
	// A declaration has one part for each placement, and one, OwnPart, for the resources that are declared
	// directly on the node.
	oldParts, newParts := h.Sent().Split(), d.Split()
	ownVersion := newParts[resource.OwnPart].Version

	// Find the access that d grants, and the newest version of each module in d.
	grantedBy := map[resource.Access]*resource.Part{} // the part with the highest version
	newestVersion := map[string]int64{}
	for _, part := range newParts {
		newestVersion[part.Module] = max(newestVersion[part.Module], part.Version)
		for _, r := range part.All {
			for _, access := range r.Access(part.Module) {
				if other := grantedBy[access]; other == nil || other.Version < part.Version {
					grantedBy[access] = &part.Part
				}
			}
		}
	}

	// Collect the access that the previous declaration granted and d does not.
	added := slices.Clone(d.Revocations)
	for _, id := range slices.Sorted(maps.Keys(oldParts)) {
		oldPart := oldParts[id]
		revocation := resource.Revocation{Version: oldPart.Version, Placement: id}
		if newPart := newParts[id]; newPart != nil {
			revocation = resource.Revocation{Version: newPart.Version, OwnVersion: ownVersion}
		} else if oldPart.Resumable {
			continue // the placement may return with the same ID, and needs its access then
		}
		for _, r := range oldPart.All {
			for _, access := range r.Access(oldPart.Module) {
				if grantedBy[access] == nil && !r.User.IsService() {
					revocation.Access = access
					added = append(added, revocation)
				}
			}
		}
	}

	// Merge the added revocations with the earlier ones, keeping the highest version for each access.
	all := slices.Clone(h.Revocations)
	position := map[resource.Access]int{}
	for i, r := range all {
		position[r.Access] = i
		// This access ended with the removal of a placement, and a newer version of the module has
		// since arrived without it. From now on, no placement of an older version may grant it.
		if r.Placement != "" && grantedBy[r.Access] == nil && newestVersion[r.Module] > r.Version {
			all[i] = resource.Revocation{Access: r.Access, Version: newestVersion[r.Module], OwnVersion: ownVersion}
		}
	}
	for _, r := range added {
		if i, known := position[r.Access]; !known {
			position[r.Access] = len(all)
			all = append(all, r)
		} else if r.Version > all[i].Version {
			all[i] = r
		}
	}
	all = slices.DeleteFunc(all, func(r resource.Revocation) bool {
		return grantedBy[r.Access] != nil && r.YieldsTo(grantedBy[r.Access], ownVersion)
	})
	return all[max(0, len(all)-maxRevocations):]
}
