package moduledir

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/jinja"
)

// lateRoots has the first parts of the dotted names that the control plane fills in for each placement.
var lateRoots = []string{
	"node", "placement", "values", "disk", "transient", "dns", "overlay", "module", module.Peers, module.Fleet, module.Admitted,
}

func isLate(name string) bool {
	return slices.Contains(lateRoots, name) || resource.IsAgentVariable(name)
}

// A definition is the value that one file gives to a variable.
type definition struct {
	file       string
	key, value *yaml.Node
	// isUndeclared says that a document sets the variable for its base, which has no default for it.
	isUndeclared bool
}

// variables evaluates a module's vars. As in Ansible, a variable is evaluated when it is used.
type variables struct {
	definitions  map[string]definition
	invalid      error           // a "vars" field that is not a map
	used         map[string]bool // the names that have been looked up
	inProgress   []string
	readTemplate func(name, from string) (path, source string, err error)
}

func newVariables(layers []Document, readTemplate func(name, from string) (string, string, error)) *variables {
	v := &variables{definitions: map[string]definition{}, used: map[string]bool{}, readTemplate: readTemplate}
	for i, layer := range slices.Backward(layers) {
		vars := field(layer.Root, "vars")
		if vars != nil && vars.Kind != yaml.MappingNode && vars.Tag != "!!null" {
			v.invalid = errorAt(layer.File, vars, "vars must be a map from names to values")
		}
		for key, value := range entries(vars) {
			_, hasDefault := v.definitions[key.Value]
			v.definitions[key.Value] = definition{layer.File, key, value, !hasDefault && i < len(layers)-1}
		}
	}
	return v
}

// checkOverrides returns an error for a variable that has no default and was never read, which is a misspelling.
func (v *variables) checkOverrides() error {
	var declared []string
	for name, d := range v.definitions {
		if !d.isUndeclared {
			declared = append(declared, name)
		}
	}
	slices.Sort(declared)
	for _, name := range slices.Sorted(maps.Keys(v.definitions)) {
		if d := v.definitions[name]; d.isUndeclared && !v.used[name] {
			return errorAt(d.file, d.key, "the module has no variable %q; it has: %s", name, strings.Join(declared, ", "))
		}
	}
	return v.invalid
}

// environment returns the environment of the module's expressions. item points to the element of a loop, or is nil.
func (v *variables) environment(item *any) jinja.Environment {
	e := jinja.Environment{IsLate: isLate, ReadTemplate: v.readTemplate}
	e.Variable = func(name string) (any, bool, error) {
		if name == "item" && item != nil {
			return jinja.Clone(*item), true, nil
		}
		d, found := v.definitions[name]
		if !found {
			return nil, false, v.invalid
		}
		v.used[name] = true
		if slices.Contains(v.inProgress, name) {
			return nil, false, fmt.Errorf("variable %q depends on itself: %s → %[1]s", name, strings.Join(v.inProgress, " → "))
		}
		v.inProgress = append(v.inProgress, name)
		defer func() { v.inProgress = v.inProgress[:len(v.inProgress)-1] }()
		value, err := evaluate(v.environment(item), d.file, d.value)
		return value, true, err
	}
	return e
}

// evaluate returns the value of a variable's definition or of a literal loop, with its expressions expanded.
func evaluate(e jinja.Environment, file string, n *yaml.Node) (any, error) {
	n = resolveAlias(n)
	if n.Tag == "!unsafe" && n.Kind != yaml.ScalarNode {
		return nil, errorAt(file, n, "put !unsafe before each text, not before a list or a map")
	}
	switch n.Kind {
	case yaml.SequenceNode:
		list := new(jinja.List)
		for _, child := range n.Content {
			element, err := evaluate(e, file, child)
			if err != nil {
				return nil, err
			}
			list.Elements = append(list.Elements, element)
		}
		return list, nil
	case yaml.MappingNode:
		dict := new(jinja.Dict)
		for keyNode, valueNode := range entries(n) {
			key, err := scalar(file, keyNode)
			if err != nil {
				return nil, err
			}
			value, err := evaluate(e, file, valueNode)
			if err != nil {
				return nil, err
			}
			dict.Set(key, value)
		}
		return dict, nil
	}
	value, err := scalar(file, n)
	if text, isText := value.(string); isText && n.Tag != "!unsafe" {
		return e.ExpandVariable(positionOf(file, n), text)
	}
	return value, err
}

var (
	yamlTrue    = regexp.MustCompile(`^(yes|Yes|YES|on|On|ON)$`)
	yamlFalse   = regexp.MustCompile(`^(no|No|NO|off|Off|OFF)$`)
	leadingZero = regexp.MustCompile(`^0o?\d+$`)
	decimal     = regexp.MustCompile(`^[-+]?[\d_]*\.[\d_]*([eE][-+]\d+)?$`)
)

// scalar returns the value of a scalar as Ansible reads it, which is by the rules of YAML 1.1.
func scalar(file string, n *yaml.Node) (any, error) {
	isPlain := n.Style == 0
	switch {
	case isPlain && yamlTrue.MatchString(n.Value):
		return true, nil
	case isPlain && yamlFalse.MatchString(n.Value):
		return false, nil
	case isPlain && leadingZero.MatchString(n.Value):
		return nil, errorAt(file, n, "YAML reads %s as an octal number; put it in quotes", n.Value)
	case n.Tag == "!vault":
		return nil, errorAt(file, n, "a module cannot hold a secret; store it with muster secret set, and use {{ secret_NAME }}")
	case n.Tag == "!!float" && !decimal.MatchString(n.Value): // such as the commit 1e10
		return n.Value, nil
	}
	var value any
	if err := n.Decode(&value); err != nil {
		return nil, errorAt(file, n, "%v", err)
	}
	switch value.(type) {
	case nil, bool, int, float64, string:
		return value, nil
	}
	return n.Value, nil // a date, or a number that is too large
}
