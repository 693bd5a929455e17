package blueprint

import (
	"cmp"
	"fmt"
	"maps"
	"path"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// A Conflict is a pair of resources that cannot be on one node. An operator has declared the resource
// Own directly on the node, and the resource Theirs comes from the module that Module names.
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

// FindConflict returns the first conflict between the resources declared directly on a node (own) and
// the resources of the named module, or nil. Identical resources do not conflict.
func FindConflict(own []resource.Resource, moduleName string, moduleResources []resource.Resource) *Conflict {
	taken := indexResources(moduleResources)
	for i := range own {
		if ref := taken.conflictWith(&own[i]); ref != "" {
			return &Conflict{moduleName, own[i].Ref(), ref}
		}
	}
	return nil
}

// OwnConflict returns the first conflict between the resources declared directly on a node (own) and
// the given placements on that node, or nil. It skips a placement that cannot be rendered.
func (r *Renderer) OwnConflict(nodeID string, own []resource.Resource, placements []api.BlueprintPlacement) *Conflict {
	n := r.nodes[nodeID]
	if n == nil || len(own) == 0 {
		return nil
	}
	// Render one placement at a time, by omitting all the others.
	omitted := make(map[string]bool, len(n.Placements))
	for i := range n.Placements {
		omitted[n.Placements[i].ID] = true
	}
	for i := range placements {
		p := &placements[i]
		omitted[p.ID] = false
		d, err := r.render(n, omitted)
		omitted[p.ID] = true
		if err != nil {
			continue
		}
		if c := FindConflict(own, p.Module, d.Resources); c != nil {
			return c
		}
	}
	return nil
}

// CheckOwnValues returns an error if a placement on the node would get its module's default in place of
// one of the node's own values. That happens to an empty value, because a blueprint records "not
// overridden" as the empty string.
func (r *Renderer) CheckOwnValues(n *api.BlueprintNode, values map[string]string) error {
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if values[name] != "" {
			continue
		}
		for i := range n.Placements {
			p := &n.Placements[i]
			m := r.modules[key{p.Module, p.Version}]
			if m == nil || p.HasEnded() {
				continue
			}
			if m.Values[name] != "" {
				return fmt.Errorf("values.%s is empty, and an empty value cannot override the default of module %s; "+
					"remove the value, or make the module's default empty and set the value on the nodes that need it", name, p.Module)
			}
		}
	}
	return nil
}

// Merge combines the two parts of a node's declaration. moduleShare is the part that is rendered from
// the node's placements. directPart is the part that an operator has declared directly on the node, and
// version is that part's resource.Part.Version.
//
// The operator's resources come last, except for directories that contain a module's resources.
// Conflicts between the parts are refused before they get here. If one arises all the same, Merge
// leaves out the operator's resource and its dependents, so that the modules are still delivered. The
// audit entry and plan previews then report the conflict.
func Merge(moduleShare, directPart resource.Declaration, version int64) resource.Declaration {
	d := moduleShare
	if len(directPart.Values) > 0 {
		// Rename the operator's template values that could be mistaken for the modules' secrets.
		directPart = directPart.WithoutShadowing(moduleShare.Secrets())
		d.Values = directPart.Values // moduleShare has none, because a module's values are filled in when it is rendered
	}
	if directPart.ConfirmTimeout() > moduleShare.ConfirmTimeout() {
		d.Confirm = directPart.Confirm
	}
	d.Parts = append(slices.Clip(moduleShare.Parts), resource.Part{ID: resource.OwnPart, Version: version, Confirm: directPart.Confirm})
	d.Checks = slices.Clone(moduleShare.Checks)
	for _, c := range directPart.Checks {
		if !slices.ContainsFunc(moduleShare.Checks, func(o resource.Check) bool { return o.ID == c.ID }) {
			d.Checks = append(d.Checks, c)
		}
	}
	d.Workloads = slices.Concat(moduleShare.Workloads, directPart.Workloads)
	d.ClockChecks = slices.Concat(moduleShare.ClockChecks, directPart.ClockChecks)
	if len(directPart.Resources) == 0 {
		return d
	}
	d.Resources = slices.Clone(moduleShare.Resources)
	taken := indexResources(moduleShare.Resources)
	positions := make(map[resource.Ref]int, len(moduleShare.Resources)+len(directPart.Resources))
	for i := range d.Resources {
		positions[d.Resources[i].Ref()] = i
	}
	isMissing := func(ref resource.Ref) bool { _, found := positions[ref]; return !found }
	directPart.Resources = resource.SortForDelivery(directPart.Resources)
	for i := range directPart.Resources {
		r := &directPart.Resources[i]
		if k, isShared := positions[r.Ref()]; isShared {
			// Both parts declare the resource. It is stopped or exclusive only if both say so.
			shareWorkload(&d.Resources[k], r)
			continue
		}
		lacksDependency := slices.ContainsFunc(r.After, isMissing) || slices.ContainsFunc(r.Triggers(), isMissing)
		if !lacksDependency && taken.conflictWith(r) == "" {
			positions[r.Ref()] = len(d.Resources)
			d.Resources = append(d.Resources, *r)
		}
	}
	d.Resources = resource.SortForDelivery(d.Resources)
	return d
}

// A resourceIndex holds the names, paths and host ports that the resources of modules use on a node.
type resourceIndex struct {
	byRef  map[resource.Ref]*resource.Resource
	byPath map[string]resource.Ref
	below  map[string]resource.Ref // for each directory, one of the resources inside it
	ports  map[string]resource.Ref
}

func indexResources(all []resource.Resource) resourceIndex {
	x := resourceIndex{
		byRef:  map[resource.Ref]*resource.Resource{},
		byPath: map[string]resource.Ref{},
		below:  map[string]resource.Ref{},
		ports:  map[string]resource.Ref{},
	}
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

// conflictWith returns an indexed resource that cannot be on the same node as r, or "".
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
		// Only a directory or an archive may have other resources below its path. A file cannot contain
		// them, and a mount would hide them.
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
