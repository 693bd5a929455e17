package agent

import (
	"slices"

	"muster.internal/api/resource"
)

// keepUndeclaredSettings makes an adopted container keep the settings that no declaration has named, such
// as its mounts. It returns a copy of r that lists them, and a copy of the desired state, want, that does
// not require them. For any other resource it returns r and want unchanged.
//
// A setting that the agent has applied stays managed, so dropping a port from a declaration closes it.
func keepUndeclaredSettings(r *resource.Resource, o resource.Owned, want resource.State) (*resource.Resource, resource.State) {
	if r.Container == nil || o.Origin != resource.OriginAdopted {
		return r, want
	}
	filled := *r
	filled.Container = new(*r.Container)
	filled.Container.Unmanaged = slices.DeleteFunc(r.Container.OmittedFields(), func(field string) bool {
		_, wasApplied := o.Applied[field]
		return wasApplied && !o.Conflict // the entry of a conflict has the state that was found
	})
	return &filled, withoutFields(want, filled.Container.Unmanaged...)
}

// lostSettings returns the settings that the adopted container r would lack if the agent created it again,
// because it no longer exists and they were never declared. r comes from keepUndeclaredSettings.
func lostSettings(r *resource.Resource, o resource.Owned, current resource.State) (lost []string) {
	if r.Container == nil || current != nil {
		return nil
	}
	for _, field := range r.Container.Unmanaged {
		if o.Found[field] != "" {
			lost = append(lost, field)
		}
	}
	return lost
}
