package blueprint

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// RevokedAccess returns the accounts, SSH keys and group memberships that the first list of
// resources grants and the second does not. It ignores service accounts.
func RevokedAccess(before, after []resource.Resource) (revoked []resource.Access) {
	kept := map[resource.Access]bool{}
	for i := range after {
		for _, a := range after[i].Access("") {
			kept[a] = true
		}
	}
	for i := range before {
		for _, a := range before[i].Access("") {
			if !kept[a] && !before[i].User.IsService() {
				revoked = append(revoked, a)
			}
		}
	}
	return revoked
}

// WithoutAccess returns the given resources without the accounts, SSH keys and group memberships in the
// argument revoked. It reports whether it had to take out any. It does not modify its arguments.
func WithoutAccess(resources []resource.Resource, revoked []resource.Access) ([]resource.Resource, bool) {
	revocations := make([]resource.Revocation, len(revoked))
	for i, a := range revoked {
		revocations[i].Access = a
	}
	d, withheld := (&resource.Declaration{Resources: resources}).WithoutRevoked(revocations)
	if len(withheld) == 0 {
		return resources, false
	}

	// If a whole account was left out, its user resource is gone. Remove it from every After list.
	isWithheldUser := func(ref resource.Ref) bool {
		return slices.ContainsFunc(withheld, func(a resource.Access) bool {
			isWholeAccount := a == resource.Access{User: a.User}
			return isWholeAccount && ref == (&resource.Resource{User: &resource.User{Name: a.User}}).Ref()
		})
	}
	for i := range d.Resources {
		r := &d.Resources[i]
		r.After = slices.DeleteFunc(slices.Clone(r.After), isWithheldUser)
	}
	return d.Resources, true
}

// Undo returns the new value of api.Rollout.Undone for a module that is rolled back to older versions.
// The result lists the SSH keys that must stay revoked, so that the rollback does not restore access
// that a newer version removed. It also has the keys that take their place.
//
// undoneVersion is the version that the module leaves. olderKeys are the keys that the older versions
// grant. earlierUndone is the previous value of api.Rollout.Undone, or nil.
func Undo(earlierUndone *api.UndoneVersion, undoneVersion *module.Module, olderKeys []resource.Access) api.UndoneVersion {
	u := api.UndoneVersion{Version: undoneVersion.Version, Keys: []api.DeclaredKeys{declaredKeys(undoneVersion)}}
	if earlierUndone != nil && earlierUndone.Version > undoneVersion.Version {
		u = *earlierUndone
		if len(u.Keys) > 0 {
			isSuperseded := func(keys api.DeclaredKeys) bool { return keys.Version <= undoneVersion.Version }
			u.Keys = append(slices.DeleteFunc(slices.Clone(u.Keys), isSuperseded), declaredKeys(undoneVersion))
		}
	}
	kept, revoked := Keys(undoneVersion), u.RevokedKeys
	u.RevokedKeys = nil
	for _, key := range olderKeys {
		staysRevoked := !slices.Contains(kept, key) || slices.Contains(revoked, key)
		if staysRevoked && !slices.Contains(u.RevokedKeys, key) {
			u.RevokedKeys = append(u.RevokedKeys, key)
		}
	}
	return u
}

// RevokesDifferently reports whether two values of api.Rollout.Undone, the old and the new one, revoke
// different SSH keys among those that module version m grants. Placements of m then need a new declaration.
// Any argument may be nil.
func RevokesDifferently(before, after *api.UndoneVersion, m *module.Module) bool {
	keys := Keys(m)
	return m != nil && !slices.Equal(before.Revocations(m.Version, keys), after.Revocations(m.Version, keys))
}

// limitAccess returns d, the declaration of the given placements on node n, without the access that has been revoked
// ahead of their updates, or by a version that was undone. It may modify d.
func (r *Renderer) limitAccess(d *resource.Declaration, n *api.BlueprintNode, placements []*api.BlueprintPlacement) *resource.Declaration {
	var withheld, sent []resource.Revocation
	versions := map[string]resource.AccessVersion{}
	for _, p := range placements {
		for _, revocation := range p.Revocations {
			if FollowsInputs(revocation) {
				withheld = append(withheld, revocation)
			} else {
				sent = append(sent, revocation)
			}
		}
		version := resource.AccessVersion{Reselected: p.Reselected}
		if p.Keys != nil && p.Keys.Version > p.Version {
			version.Keys = p.Keys.Version
		}
		if version != (resource.AccessVersion{}) {
			versions[p.ID] = version
		}
	}
	if len(versions) > 0 {
		d.AccessVersions = versions
	}
	d, _ = d.WithoutRevoked(append(withheld, d.Revocations...)) // the list of the withheld access is not needed
	r.replaceKeys(d, n, placements)

	// The agent withholds the access that was revoked during a pause. It can leave out a whole account, whereas
	// a declaration that is sent without the account could be invalid.
	for _, p := range placements {
		if p.Unselected {
			sent = append(sent, revokeAll(d.Split()[p.ID])...)
		}
	}
	d.Revocations = append(d.Revocations, sent...)
	return d
}

// revokeAll returns the revocations that the removal of a part would cause. The part may be nil.
func revokeAll(part *resource.Contents) (all []resource.Revocation) {
	if part == nil {
		return nil
	}
	for _, r := range part.All {
		for _, access := range r.Access(part.Module) {
			if !r.User.IsService() {
				all = append(all, resource.Revocation{Access: access, Version: part.VersionOf(access), Placement: part.ID})
			}
		}
	}
	return all
}
