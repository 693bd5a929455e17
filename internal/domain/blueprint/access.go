package blueprint

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// RevokedAccess returns the accounts, SSH keys and groups that before gives and after does not.
// It ignores service accounts.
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

// WithoutAccess returns resources without the revoked access, as resource.Declaration.WithoutRevoked
// does, and whether they gave any of it. It does not modify them.
func WithoutAccess(resources []resource.Resource, revoked []resource.Access) ([]resource.Resource, bool) {
	revocations := make([]resource.Revocation, len(revoked))
	for i, a := range revoked {
		revocations[i].Access = a
	}
	d, withheld := (&resource.Declaration{Resources: resources}).WithoutRevoked(revocations)
	if len(withheld) == 0 {
		return resources, false
	}
	for i := range d.Resources {
		r := &d.Resources[i]
		r.After = slices.DeleteFunc(slices.Clone(r.After), func(ref resource.Ref) bool {
			return slices.ContainsFunc(withheld, func(a resource.Access) bool {
				return a == resource.Access{User: a.User} && ref == (&resource.Resource{User: &resource.User{Name: a.User}}).Ref()
			})
		})
	}
	return d.Resources, true
}

// Undo returns api.Rollout.Undone for a module that goes back from version left to older versions, which
// give the SSH keys in given. earlier is the previous value, or nil.
func Undo(earlier *api.UndoneVersion, left *module.Module, given []resource.Access) api.UndoneVersion {
	u := api.UndoneVersion{Version: left.Version}
	if earlier != nil && earlier.Version > left.Version {
		u = *earlier
	}
	kept, revoked := Keys(left), u.RevokedKeys
	u.RevokedKeys = nil
	for _, key := range given {
		if (!slices.Contains(kept, key) || slices.Contains(revoked, key)) && !slices.Contains(u.RevokedKeys, key) {
			u.RevokedKeys = append(u.RevokedKeys, key)
		}
	}
	return u
}

// RevokesDifferently reports whether placements of version m need a new declaration when their module's
// undone version changes from was to is. Both may be nil.
func RevokesDifferently(was, is *api.UndoneVersion, m *module.Module) bool {
	keys := Keys(m)
	return m != nil && !slices.Equal(was.Revocations(m.Version, keys), is.Revocations(m.Version, keys))
}
