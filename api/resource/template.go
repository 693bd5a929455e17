package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// factNames lists the node facts that templates can use, in addition to a declaration's
// values.
var factNames = []string{"address", "arch", "firmware", "hostname", "kernel", "node_id", "os", "os_codename", "os_version", "server_uuid"}

// IsAgentVariable reports whether name is a fact, a secret or a part of a grant, which the agent substitutes.
func IsAgentVariable(name string) bool {
	return slices.Contains(factNames, name) || isGrantValue(name) || isSecretValue(name)
}

// Text returns the file's content, or "" for a file that is downloaded or has no contents. The given map has the
// values of the template's variables. Text returns an error for an invalid template, a variable missing from
// the map, invalid base64, and a Source that has not been loaded.
//
// Templates only substitute variables. They have no conditions or loops, because larger differences
// between machines belong in separate declarations.
func (f *File) Text(names map[string]string) (string, error) {
	if f.Source != "" {
		return "", fmt.Errorf("source %s has not been loaded", f.Source)
	}
	if f.ContentBase64 != "" {
		return decodeBase64(f.ContentBase64)
	}
	if f.Template == "" {
		return f.Content, nil
	}
	out := new(strings.Builder)
	err := eachTag(f.Template, func(text string) { out.WriteString(text) }, func(name string) error {
		v, ok := names[name]
		if !ok {
			return unknownName(name, slices.Sorted(maps.Keys(names)))
		}
		out.WriteString(v)
		return nil
	})
	return out.String(), err
}

// checkTemplate returns an error for invalid syntax or an unknown variable.
func checkTemplate(template string, values map[string]string) error {
	if template == "" {
		return nil
	}
	known := append(slices.Sorted(maps.Keys(values)), factNames...)
	return eachTag(template, func(string) {}, func(name string) error {
		if slices.Contains(known, name) {
			return nil
		}
		if isGrantValue(name) || isSecretValue(name) || IsSharedSet(name) {
			return nil // the control plane supplies these later
		}
		return unknownName(name, known)
	})
}

// UsesGrant reports whether f's template uses a variable grant_PROVIDER_PART, which describes the
// node's account at the given provider (a service such as a database). If the argument is empty, a
// variable of any provider counts.
func (f *File) UsesGrant(provider string) (uses bool) {
	eachVariable(f.Template, func(name string) {
		if p, part := splitGrantValue(name); part != "" && (p == provider || provider == "") {
			uses = true
		}
	})
	return uses
}

func unknownName(name string, known []string) error {
	return fmt.Errorf("unknown variable %q; available: %s", name, strings.Join(known, ", "))
}

// eachVariable calls visit with the name of each variable in a template. It stops silently at a
// syntax error, which checkTemplate reports.
func eachVariable(template string, visit func(name string)) {
	_ = eachTag(template, func(string) {}, func(name string) error {
		visit(name)
		return nil
	})
}

// TemplateVariables returns the names of the variables in the templates of d's files.
func (d *Declaration) TemplateVariables() (names []string) {
	for i := range d.Resources {
		if f := d.Resources[i].File; f != nil {
			eachVariable(f.Template, func(name string) { names = append(names, name) })
		}
	}
	return names
}

// eachTag scans a template. It calls onVariable for each {{ name }}, and onText for everything else.
// {{ "text" }} is a literal, which allows writing two braces. The result is the first syntax error
// or error from onVariable, with its line number.
func eachTag(template string, onText func(string), onVariable func(name string) error) error {
	rest, line := template, 1
	for {
		before, after, opened := strings.Cut(rest, "{{")
		onText(before)
		if !opened {
			return nil
		}
		line += strings.Count(before, "\n")
		inside, next, closed := strings.Cut(after, "}}")
		oneLine := !strings.Contains(inside, "\n")
		inside = strings.TrimSpace(inside)
		literal, quoted := strings.CutPrefix(inside, `"`)
		switch {
		case !closed || !oneLine:
			return fmt.Errorf("line %d: {{ is not closed", line)
		case quoted && strings.HasSuffix(literal, `"`):
			onText(strings.TrimSuffix(literal, `"`))
		default:
			if err := onVariable(inside); err != nil {
				return fmt.Errorf("line %d: %w", line, err)
			}
		}
		rest = next
	}
}
