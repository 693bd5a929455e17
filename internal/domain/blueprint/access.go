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
// that a newer version removed.
//
// undoneVersion is the version that the module leaves. olderKeys are the keys that the older versions
// grant. earlierUndone is the previous value of api.Rollout.Undone, or nil.
func Undo(earlierUndone *api.UndoneVersion, undoneVersion *module.Module, olderKeys []resource.Access) api.UndoneVersion {
	u := api.UndoneVersion{Version: undoneVersion.Version}
	if earlierUndone != nil && earlierUndone.Version > undoneVersion.Version {
		u = *earlierUndone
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
