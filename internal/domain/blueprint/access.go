package blueprint

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// RevokedAccess returns the accounts, SSH keys and group memberships that the resources in before
// grant and those in after do not. It ignores service accounts.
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
// does, and reports whether they granted any of that access. It does not modify resources.
func WithoutAccess(resources []resource.Resource, revoked []resource.Access) ([]resource.Resource, bool) {
	revocations := make([]resource.Revocation, len(revoked))
	for i, a := range revoked {
		revocations[i].Access = a
	}
	d, withheld := (&resource.Declaration{Resources: resources}).WithoutRevoked(revocations)
	if len(withheld) == 0 {
		return resources, false
	}

	// No resource may stay ordered after a user whose whole account was left out.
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

// Undo returns the new value of api.Rollout.Undone for a module that goes back from version undone
// to older versions. The result lists the SSH keys that must stay revoked, so that going back does
// not restore access that undone removed. olderKeys are the keys that the older versions grant.
// earlier is the previous value of the field, or nil.
func Undo(earlier *api.UndoneVersion, undone *module.Module, olderKeys []resource.Access) api.UndoneVersion {
	u := api.UndoneVersion{Version: undone.Version}
	if earlier != nil && earlier.Version > undone.Version {
		u = *earlier
	}
	kept, revoked := Keys(undone), u.RevokedKeys
	u.RevokedKeys = nil
	for _, key := range olderKeys {
		staysRevoked := !slices.Contains(kept, key) || slices.Contains(revoked, key)
		if staysRevoked && !slices.Contains(u.RevokedKeys, key) {
			u.RevokedKeys = append(u.RevokedKeys, key)
		}
	}
	return u
}

// RevokesDifferently reports whether the SSH keys that are withheld from version m change when its
// module's undone version changes from before to after. Placements of m then need a new declaration.
// Any argument may be nil.
func RevokesDifferently(before, after *api.UndoneVersion, m *module.Module) bool {
	keys := Keys(m)
	return m != nil && !slices.Equal(before.Revocations(m.Version, keys), after.Revocations(m.Version, keys))
}
