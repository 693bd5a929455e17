package moduledir

import (
	"encoding/json"
	"iter"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/jinja"
)

func resolveAlias(n *yaml.Node) *yaml.Node {
	if n != nil && n.Kind == yaml.AliasNode {
		return n.Alias
	}
	return n
}

// entries yields the keys and values of a mapping, with those that "<<" merges into it first.
// It yields nothing for nil or another kind of node.
func entries(n *yaml.Node) iter.Seq2[*yaml.Node, *yaml.Node] {
	n = resolveAlias(n)
	var keys []*yaml.Node
	values := map[string]*yaml.Node{}
	add := func(key, value *yaml.Node) {
		if values[key.Value] == nil {
			keys = append(keys, key)
		}
		values[key.Value] = resolveAlias(value)
	}
	var own [][]*yaml.Node
	if n != nil && n.Kind == yaml.MappingNode {
		own = slices.Collect(slices.Chunk(n.Content, 2))
	}
	for _, pair := range own {
		if pair[0].Tag != "!!merge" {
			continue
		}
		merged := []*yaml.Node{pair[1]}
		if pair[1].Kind == yaml.SequenceNode {
			merged = pair[1].Content
		}
		for _, mapping := range slices.Backward(merged) { // the first one has priority
			for key, value := range entries(mapping) {
				add(key, value)
			}
		}
	}
	for _, pair := range own {
		if pair[0].Tag != "!!merge" {
			add(pair[0], pair[1])
		}
	}
	return func(yield func(key, value *yaml.Node) bool) {
		for _, key := range keys {
			if !yield(key, values[key.Value]) {
				return
			}
		}
	}
}

// field returns the value of a key in a mapping, or nil. The mapping may be nil.
func field(n *yaml.Node, name string) *yaml.Node {
	// Merged keys are not followed here, because this also reads documents that have not been checked for cycles.
	n = resolveAlias(n)
	if n == nil || n.Kind != yaml.MappingNode {
		return nil
	}
	for pair := range slices.Chunk(n.Content, 2) {
		if pair[0].Value == name {
			return resolveAlias(pair[1])
		}
	}
	return nil
}

// checkSyntax returns an error for a repeated key, an unquoted {{ expression }} or an alias of its own parent.
func checkSyntax(file string, n *yaml.Node, parents ...*yaml.Node) error {
	if slices.Contains(parents, n.Alias) {
		return errorAt(file, n, "the anchor %s contains itself", n.Value)
	}
	seen := map[string]bool{}
	for i, child := range n.Content {
		if isKey := n.Kind == yaml.MappingNode && i%2 == 0; isKey {
			if child.Kind != yaml.ScalarNode {
				return errorAt(file, child, `YAML reads a value that starts with {{ as a map; put it in quotes, as in "{{ name }}"`)
			}
			if seen[child.Value] {
				return errorAt(file, child, "%s appears more than once", child.Value)
			}
			seen[child.Value] = true
		}
		if err := checkSyntax(file, child, append(parents, n)...); err != nil {
			return err
		}
	}
	return nil
}

// positionOf returns where the text of a scalar starts.
func positionOf(file string, n *yaml.Node) jinja.Position {
	if n.Style&(yaml.LiteralStyle|yaml.FoldedStyle) != 0 {
		return jinja.Position{File: file, Line: n.Line + 1}
	}
	return jinja.Position{File: file, Line: n.Line}
}

func textNode(text string, line int) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: text, Line: line}
}

var (
	anyType      = reflect.TypeFor[any]()
	moduleType   = reflect.TypeFor[module.Module]()
	resourceType = reflect.TypeFor[resource.Resource]()
)

// fieldType returns the Go type that the named field of t, or an element of t, is decoded into. It returns
// anyType if t has no such field, which the module's parser reports later.
func fieldType(t reflect.Type, name string) reflect.Type {
	found := anyType
	switch t.Kind() {
	case reflect.Map, reflect.Slice:
		found = t.Elem()
	case reflect.Struct:
		for _, f := range reflect.VisibleFields(t) {
			if tag, _, _ := strings.Cut(f.Tag.Get("json"), ","); tag == name {
				found = f.Type
			}
		}
	}
	if found.Kind() == reflect.Pointer {
		return found.Elem()
	}
	return found
}

func hasNull(value any) bool {
	switch value := value.(type) {
	case *jinja.List:
		return slices.ContainsFunc(value.Elements, hasNull)
	case *jinja.Dict:
		return slices.ContainsFunc(value.Keys, func(key any) bool { return hasNull(value.Values[key]) })
	}
	return value == nil
}

// toNode converts the value of an expression to a node for a field of type t. A number becomes text, and text
// a number, where t requires it. It returns nil for null and omit.
func toNode(value any, t reflect.Type, line int) *yaml.Node {
	hasOwnSyntax := reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]())
	switch value := value.(type) {
	case nil, jinja.Omit:
		return nil
	case *jinja.List:
		list := &yaml.Node{Kind: yaml.SequenceNode, Line: line}
		if t.Kind() == reflect.Slice {
			t = fieldType(t, "") // otherwise t is the type of an element already, and the list is spliced in
		}
		for _, element := range value.Elements {
			list.Content = appendElement(list.Content, toNode(element, t, line))
		}
		return list
	case *jinja.Dict:
		mapping := &yaml.Node{Kind: yaml.MappingNode, Line: line}
		for _, key := range value.Keys {
			name := jinja.Text(key)
			if entry := toNode(value.Values[key], fieldType(t, name), line); entry != nil {
				mapping.Content = append(mapping.Content, textNode(name, line), entry)
			}
		}
		return mapping
	case string:
		number, err := strconv.Atoi(value)
		wantsNumber := reflect.Zero(t).CanInt() || reflect.Zero(t).CanUint()
		if err == nil && wantsNumber && !hasOwnSyntax {
			return toNode(number, t, line)
		}
		return textNode(value, line)
	}
	if t.Kind() == reflect.String && !hasOwnSyntax {
		return textNode(jinja.Text(value), line)
	}
	return &yaml.Node{Kind: yaml.ScalarNode, Value: jinja.Text(value), Line: line}
}

// appendElement appends an element to a list, unless it is nil. No field of a module is a list of lists,
// so a list is spliced in, as in [nginx, "{{ options }}"].
func appendElement(list []*yaml.Node, element *yaml.Node) []*yaml.Node {
	switch {
	case element == nil:
		return list
	case element.Kind == yaml.SequenceNode:
		return append(list, element.Content...)
	}
	return append(list, element)
}
