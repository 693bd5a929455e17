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
	grantedBy := map[resource.Access]*resource.Contents{} // the part with the highest version
	newestVersion := map[string]int64{}
	for _, part := range newParts {
		newestVersion[part.Module] = max(newestVersion[part.Module], part.Version)
		for _, r := range part.All {
			for _, access := range r.Access(part.Module) {
				if other := grantedBy[access]; other == nil || other.VersionOf(access) < part.VersionOf(access) {
					grantedBy[access] = part
				}
			}
		}
	}

	// Collect the access that the previous declaration granted and d does not.
	added := slices.Clone(d.Revocations)
	for i := range added {
		added[i].Reselected = d.AccessVersions[added[i].Placement].Reselected
	}
	for _, id := range slices.Sorted(maps.Keys(oldParts)) {
		oldPart := oldParts[id]
		revocation, revoker := resource.Revocation{Placement: id, Reselected: oldPart.Access.Reselected}, oldPart
		if newPart := newParts[id]; newPart != nil {
			revocation, revoker = resource.Revocation{OwnVersion: ownVersion}, newPart
		} else if oldPart.Resumable {
			continue // the placement may return with the same ID, and needs its access then
		}
		for _, r := range oldPart.All {
			for _, access := range r.Access(oldPart.Module) {
				if grantedBy[access] == nil && !r.User.IsService() {
					revocation.Access, revocation.Version = access, revoker.VersionOf(access)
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
		} else if isNewerRevocation(r, all[i]) {
			all[i] = r
		}
	}
	all = slices.DeleteFunc(all, func(r resource.Revocation) bool {
		return grantedBy[r.Access] != nil && r.YieldsTo(grantedBy[r.Access], ownVersion)
	})
	return all[max(0, len(all)-maxRevocations):]
}

// isNewerRevocation reports whether r must replace old, an earlier record of the same access.
func isNewerRevocation(r, old resource.Revocation) bool {
	if r.Version != old.Version {
		return r.Version > old.Version
	}
	return r.Placement == old.Placement && r.Reselected > old.Reselected
}

// keepNewKeys keeps a revert from locking out a user whose SSH key was replaced. sentDecl is the control plane's
// declaration, and d is the same with some parts reverted. Each user in d who has a key that sentDecl has revoked
// gets the keys of sentDecl.
func keepNewKeys(d, sentDecl *resource.Declaration) {
	sent := usersByName(sentDecl)
	for i := range d.Resources {
		r := &d.Resources[i]
		if r.User == nil || r.Absent {
			continue
		}
		newer := sent[r.User.Name]
		if len(newer.SSHKeys) > 0 && resource.LosesKey(r.User.SSHKeys, newer.SSHKeys) {
			r.User = new(*r.User)
			r.User.SSHKeys = newer.SSHKeys
		}
	}
}

// usersByName returns the users that d, which may be nil, declares to exist.
func usersByName(d *resource.Declaration) map[string]resource.User {
	users := map[string]resource.User{}
	if d == nil {
		return users
	}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.User != nil && !r.Absent {
			users[r.User.Name] = *r.User
		}
	}
	return users
}
