package apply

import (
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/store"
)

// addNodes adds each node's labels and own declaration to the objects in all, with their secrets.
func (s *Service) addNodes(from db.Querier, all map[objectKey]object) error {
	current, err := nodes.FindConfigurable(from)
	if err != nil {
		return err
	}
	rows, err := store.FindActiveOwnDeclarations(from)
	if err != nil {
		return err
	}
	index := nodes.NewIndex(current)
	for _, n := range current {
		// An unreadable declaration is omitted, which leaves it alone, so that it blocks no other change.
		own, _ := s.OpenOwnInEffect(rows[n.ID])
		c := api.NodeConfiguration{Node: index.Name(n), Labels: map[string]string{}, Values: own.Values, Confirm: own.Confirm, Checks: own.Checks}
		maps.Copy(c.Labels, n.Labels)
		if len(own.Resources)+len(own.Checks) > 0 || own.Confirm != "" {
			c.Resources = append([]resource.Resource{}, own.Resources...)
		}
		all[objectKey{api.ObjectNode, n.ID}] = object{c.Node, c}
	}
	return nil
}

// applyOwnDeclarations sets the values and resources that the request gives for nodes.
func (a *application) applyOwnDeclarations() error {
	var restriction *delivery.Restriction
	if a.restricted {
		restriction = &delivery.Restriction{Warn: a.warnUncertain}
	}
	for i, want := range a.request.Nodes {
		path := fmt.Sprintf("nodes[%d]", i)
		needsResources := want.Confirm != "" || want.Checks != nil
		if needsResources && want.Resources == nil {
			a.invalid.Addf(path+".resources", "is required together with confirm or checks")
			continue
		}
		if a.nodes[i] == nil || !want.Declares() {
			continue
		}
		if err := a.invalid.Collect(path, a.delivery.ApplyOwn(a.t, *a.nodes[i], want, restriction)); err != nil {
			return err
		}
	}
	return nil
}

// describeDeclared adds the nodes whose own declarations the request gives to the result, with warnings about them.
func (a *application) describeDeclared(before, after map[objectKey]object) error {
	var modules []module.Module
	for _, o := range after {
		if m, isModule := o.value.(module.Module); isModule {
			modules = append(modules, m)
		}
	}
	for i, n := range a.nodes {
		if n == nil || !a.request.Nodes[i].Declares() {
			continue
		}
		row, err := store.FindOwnDeclaration(a.t, n.ID)
		if err != nil {
			return err
		}
		key := objectKey{api.ObjectNode, n.ID}
		old, next := ownDeclaration(before[key].value), ownDeclaration(after[key].value)
		declared := api.DeclaredNode{ID: n.ID, Name: after[key].name}
		// A reverted declaration is not the one that the request gives, so there is nothing to wait for.
		if !a.restricted && !row.Reverted {
			declared.Generation = row.Generation
		}
		for _, r := range old.Resources {
			if next.Find(r.Ref()) == nil {
				declared.Removed = append(declared.Removed, r.Ref())
			}
		}
		a.result.Declared = append(a.result.Declared, declared)

		hasHiddenTemplates := a.restricted && slices.ContainsFunc(next.Resources, func(r resource.Resource) bool { return r.IsSecret() })
		if !hasHiddenTemplates {
			a.result.Warnings = append(a.result.Warnings, delivery.UnusedValues(declared.Name, next, modules)...)
		}
	}
	return nil
}

// ownDeclaration returns the values and resources of an object. They are empty unless it is a node.
func ownDeclaration(object any) resource.Declaration {
	n, _ := object.(api.NodeConfiguration)
	return resource.Declaration{Values: n.Values, Resources: n.Resources}
}

func redactNode(n api.NodeConfiguration, as resource.Redaction) api.NodeConfiguration {
	own := ownDeclaration(n).Redacted(as)
	n.Values, n.Resources = own.Values, own.Resources
	return n
}

// compareOrder returns a change if the own resources that a node keeps are in another order. A module needs
// none, because its version shows the change.
func compareOrder(old, next any) []api.FieldChange {
	sharedRefs := func(d, other resource.Declaration) (refs []resource.Ref) {
		inOther := map[resource.Ref]bool{}
		for _, r := range other.Resources {
			inOther[r.Ref()] = true
		}
		for _, r := range d.Resources {
			if inOther[r.Ref()] {
				refs = append(refs, r.Ref())
			}
		}
		return refs
	}
	before, after := ownDeclaration(old), ownDeclaration(next)
	from, to := sharedRefs(before, after), sharedRefs(after, before)
	if slices.Equal(from, to) {
		return nil
	}
	return []api.FieldChange{{Field: "order of resources", From: fmt.Sprint(from), To: fmt.Sprint(to)}}
}
