package blueprint

import (
	"cmp"
	"fmt"
	"path"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// A Conflict is a node's own resource and a module's resource that cannot be on one node.
type Conflict struct {
	Module      string
	Own, Theirs resource.Ref
}

func (c *Conflict) Error() string {
	if c.Own == c.Theirs {
		return fmt.Sprintf("module %s and the node's own declaration declare %s differently", c.Module, c.Own)
	}
	return fmt.Sprintf("%s of module %s conflicts with the node's own %s", c.Theirs, c.Module, c.Own)
}

// FindConflict returns the first conflict between a node's own resources and theirs, the
// resources of the named module, or nil. Identical resources do not conflict.
func FindConflict(own []resource.Resource, name string, theirs []resource.Resource) *Conflict {
	taken := indexResources(theirs)
	for i := range own {
		if ref := taken.conflictWith(&own[i]); ref != "" {
			return &Conflict{name, own[i].Ref(), ref}
		}
	}
	return nil
}

// OwnConflict returns the first conflict between a node's own resources and the given
// placements on it, or nil. It skips a placement that cannot be rendered.
func (r *Renderer) OwnConflict(nodeID string, own []resource.Resource, placements []api.BlueprintPlacement) *Conflict {
	n := r.nodes[nodeID]
	if n == nil || len(own) == 0 {
		return nil
	}
	others := make(map[string]bool, len(n.Placements))
	for i := range n.Placements {
		others[n.Placements[i].ID] = true
	}
	for i := range placements {
		p := &placements[i]
		others[p.ID] = false
		d, err := r.render(n, others)
		others[p.ID] = true
		if c := FindConflict(own, p.Module, d.Resources); err == nil && c != nil {
			return c
		}
	}
	return nil
}

// Merge returns the declaration of a node that has share from its modules and own from
// an operator. Its own resources come last, except for directories that a module's
// resources are in. Conflicts are refused earlier; if one arises all the same, the own
// resource and its dependents are left out, so that the modules are still delivered. The
// audit entry and plan previews then report it. version is the resource.Part.Version of own.
func Merge(share, own resource.Declaration, version int64) resource.Declaration {
	d := share
	if len(own.Values) > 0 {
		own = own.WithoutShadowing(share.Secrets())
		d.Values = own.Values // modules are rendered with their values, so a share has none
	}
	if own.ConfirmTimeout() > share.ConfirmTimeout() {
		d.Confirm = own.Confirm
	}
	d.Parts = append(slices.Clip(share.Parts), resource.Part{ID: resource.OwnPart, Version: version, Confirm: own.Confirm})
	d.Checks = slices.Clone(share.Checks)
	for _, c := range own.Checks {
		if !slices.ContainsFunc(share.Checks, func(o resource.Check) bool { return o.ID == c.ID }) {
			d.Checks = append(d.Checks, c)
		}
	}
	d.Workloads = slices.Concat(share.Workloads, own.Workloads)
	d.ClockChecks = slices.Concat(share.ClockChecks, own.ClockChecks)
	if len(own.Resources) == 0 {
		return d
	}
	d.Resources = slices.Clone(share.Resources)
	taken := indexResources(share.Resources)
	at := make(map[resource.Ref]int, len(share.Resources)+len(own.Resources))
	for i := range d.Resources {
		at[d.Resources[i].Ref()] = i
	}
	missing := func(ref resource.Ref) bool { _, found := at[ref]; return !found }
	for i := range own.Resources {
		r := &own.Resources[i]
		if k, shared := at[r.Ref()]; shared {
			shareWorkload(&d.Resources[k], r)
		} else if taken.conflictWith(r) == "" && !slices.ContainsFunc(r.After, missing) && !slices.ContainsFunc(r.Triggers(), missing) {
			at[r.Ref()] = len(d.Resources)
			d.Resources = append(d.Resources, *r)
		}
	}
	d.Resources = directoriesFirst(d.Resources, at)
	return d
}

// A resourceIndex holds what the resources of modules occupy on a node.
type resourceIndex struct {
	byRef  map[resource.Ref]*resource.Resource
	byPath map[string]resource.Ref
	below  map[string]resource.Ref // a resource inside each directory
	ports  map[string]resource.Ref
}

func indexResources(all []resource.Resource) resourceIndex {
	x := resourceIndex{map[resource.Ref]*resource.Resource{}, map[string]resource.Ref{}, map[string]resource.Ref{}, map[string]resource.Ref{}}
	for i := range all {
		r, ref := &all[i], all[i].Ref()
		x.byRef[ref] = r
		if p := r.Path(); p != "" {
			x.byPath[p] = ref
			for dir := path.Dir(p); len(dir) > 1; dir = path.Dir(dir) {
				x.below[dir] = ref
			}
		}
		for _, port := range hostPorts(r) {
			x.ports[port] = ref
		}
	}
	return x
}

// conflictWith returns an indexed resource that excludes r, or "".
func (x resourceIndex) conflictWith(r *resource.Resource) resource.Ref {
	if same := x.byRef[r.Ref()]; same != nil {
		if module.SameResource(same, r) {
			return ""
		}
		return r.Ref()
	}
	if p := r.Path(); p != "" {
		if ref := x.byPath[p]; ref != "" {
			return ref
		}
		// A file has nothing below it, and a mount would hide what is there.
		if ref := x.below[p]; ref != "" && r.Directory == nil && r.Archive == nil {
			return ref
		}
		for dir := path.Dir(p); len(dir) > 1; dir = path.Dir(dir) {
			if ref := x.byPath[dir]; ref.Kind().IsLeaf() {
				return ref
			}
		}
	}
	for _, port := range hostPorts(r) {
		if ref := x.ports[port]; ref != "" {
			return ref
		}
	}
	return ""
}

// hostPorts returns the ports that r publishes on its node, such as "80/tcp".
func hostPorts(r *resource.Resource) (all []string) {
	if r.Container == nil {
		return nil
	}
	for _, p := range r.Container.Ports {
		if p.Host != 0 {
			all = append(all, fmt.Sprintf("%d/%s", p.Host, cmp.Or(p.Protocol, "tcp")))
		}
	}
	return all
}
