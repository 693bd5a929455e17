package moduledir

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/resource"
	"muster.internal/internal/cli/jinja"
)

// joinResources returns the expanded resources of all layers, starting with those of the innermost base.
func (x *expander) joinResources(line int) *yaml.Node {
	joined := &yaml.Node{Kind: yaml.SequenceNode, Line: line}
	var omitted []resource.Ref
	for _, layer := range slices.Backward(x.layers) {
		list := field(layer.Root, "resources")
		if list == nil {
			continue
		}
		if list.Kind != yaml.SequenceNode {
			x.report(errorAt(layer.File, list, "resources must be a list"))
			continue
		}
		expanded, left := x.expandResources(place{layer.File, x.variables.environment(nil)}, list.Content)
		for _, n := range expanded {
			x.origins[fmt.Sprintf("resources[%d]", len(joined.Content))] = layer.File
			joined.Content = append(joined.Content, n)
		}
		omitted = append(omitted, left...)
	}
	resolveReferences(joined.Content, omitted)
	return joined
}

// expandResources expands a list of resources, with their conditions and loops. It also returns the
// references to those whose condition is false.
func (x *expander) expandResources(at place, list []*yaml.Node) (expanded []*yaml.Node, omitted []resource.Ref) {
	for _, n := range list {
		items, err := loopItems(at, n)
		if err != nil {
			if !isFalseWithoutItem(at, n) {
				x.report(err)
			}
			continue
		}
		for _, item := range items {
			at := place{at.file, x.variables.environment(item)}
			holds, err := conditionHolds(at, n)
			if !x.report(err) {
				continue
			}
			if holds {
				expanded = appendElement(expanded, x.expand(at, n, resourceType))
				continue
			}
			// A resource that is left out may use variables that are not defined, so its errors do not count.
			quiet := *x
			omitted = append(omitted, refOf(quiet.expand(at, n, resourceType)))
		}
	}
	return expanded, omitted
}

// isFalseWithoutItem reports whether a resource's condition is false without looking at an item, as
// "when: users is defined" can be. As in Ansible, its loop then need not be valid.
func isFalseWithoutItem(at place, n *yaml.Node) bool {
	variable := at.environment.Variable
	at.environment.Variable = func(name string) (any, bool, error) {
		if name == "item" {
			return nil, false, errors.New("the loop has no items")
		}
		return variable(name)
	}
	holds, err := conditionHolds(at, n)
	return err == nil && !holds
}

// controlField returns a resource's "when" or "loop", or nil. Unlike field, it follows merged keys.
func controlField(n *yaml.Node, name string) *yaml.Node {
	for key, value := range entries(n) {
		if key.Value == name {
			return value
		}
	}
	return nil
}

// evaluateControl returns the value of a condition or a loop, whose expression needs no braces.
func evaluateControl(at place, n *yaml.Node) (any, error) {
	if n.Tag == "!!str" && !strings.HasPrefix(strings.TrimSpace(n.Value), "{{") {
		return at.environment.Evaluate(positionOf(at.file, n), n.Value)
	}
	return evaluate(at.environment, at.file, n)
}

// loopItems returns the elements of a resource's loop. For a resource without a loop, it returns one nil.
func loopItems(at place, n *yaml.Node) (items []*any, err error) {
	loop := controlField(n, "loop")
	if loop == nil {
		return []*any{nil}, nil
	}
	value, err := evaluateControl(at, loop)
	if err != nil {
		return nil, err
	}
	list, isList := value.(*jinja.List)
	if !isList {
		return nil, errorAt(at.file, loop, "loop needs a list; for a map, write NAME | dict2items, and use item.key and item.value")
	}
	for i := range list.Elements {
		items = append(items, &list.Elements[i])
	}
	return items, nil
}

// conditionHolds evaluates a resource's "when", which is an expression or a list of them that must all hold.
func conditionHolds(at place, n *yaml.Node) (bool, error) {
	when := controlField(n, "when")
	if when == nil {
		return true, nil
	}
	conditions := []*yaml.Node{when}
	if when.Kind == yaml.SequenceNode {
		conditions = when.Content
	}
	for _, condition := range conditions {
		value, err := evaluateControl(at, condition)
		if err != nil {
			return false, err
		}
		if condition.Kind == yaml.MappingNode || condition.Tag == "!!null" {
			return false, errorAt(at.file, condition, "a condition must be an expression; if it contains a colon or a #, put it in quotes")
		}
		holds, err := jinja.IsTrue(positionOf(at.file, condition), value)
		if err != nil {
			return false, err
		}
		// The text "false" would count as true, and so would a comparison that is only partly in braces.
		if text, isText := value.(string); isText && text != "" {
			return false, errorAt(at.file, condition, "the condition gives the text %.40q; add | bool, or compare it, as in NAME != ''", text)
		}
		if !holds {
			return false, nil
		}
	}
	return true, nil
}

// refOf returns the reference to an expanded resource, or "" if it is not valid enough to have one.
func refOf(n *yaml.Node) resource.Ref {
	if n == nil {
		return ""
	}
	text, err := resource.NodeToJSON(n)
	if err != nil {
		return ""
	}
	var r resource.Resource
	resource.Decode(text, &r) // The module's parser reports the errors.
	return r.Ref()
}

// resolveReferences replaces each reference with a "*" by those that it matches, and drops the references
// to omitted resources.
func resolveReferences(resources []*yaml.Node, omitted []resource.Ref) {
	var declared []resource.Ref
	for _, n := range resources {
		declared = append(declared, refOf(n))
	}
	for i, n := range resources {
		others := slices.Delete(slices.Clone(declared), i, i+1)
		lists := []*yaml.Node{field(n, "after")}
		for _, spec := range entries(n) {
			lists = append(lists, field(spec, "restart_on"), field(spec, "reload_on"))
		}
		for _, list := range lists {
			if list != nil && list.Kind == yaml.SequenceNode {
				list.Content = resolveList(list.Content, others, omitted)
			}
		}
	}
}

func resolveList(references []*yaml.Node, declared, omitted []resource.Ref) (resolved []*yaml.Node) {
	for _, reference := range references {
		ref := resource.Ref(reference.Value)
		isSame := func(other resource.Ref) bool { return withUnitSuffix(other) == withUnitSuffix(ref) }
		if !strings.Contains(reference.Value, "*") {
			if slices.ContainsFunc(declared, isSame) || !slices.ContainsFunc(omitted, isSame) {
				resolved = append(resolved, reference)
			}
			continue
		}
		pattern := regexp.MustCompile("^" + strings.ReplaceAll(regexp.QuoteMeta(reference.Value), `\*`, ".*") + "$")
		for _, other := range declared {
			isListed := slices.ContainsFunc(slices.Concat(references, resolved), func(n *yaml.Node) bool { return n.Value == string(other) })
			if pattern.MatchString(string(other)) && !isListed {
				resolved = append(resolved, textNode(string(other), reference.Line))
			}
		}
	}
	return resolved
}

func withUnitSuffix(ref resource.Ref) resource.Ref {
	if ref.Kind() == resource.KindService {
		return resource.NewRef(resource.KindService, resource.UnitName(ref.Key()))
	}
	return ref
}
