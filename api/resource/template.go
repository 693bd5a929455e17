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

// Text returns the file's content, rendering its template with names. Templates only
// substitute variables. They have no conditions or loops; larger differences between
// machines belong in separate declarations. The text of a download is empty.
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
		if !slices.Contains(known, name) && !isGrantValue(name) && !isSecretValue(name) && !IsSharedSet(name) {
			return unknownName(name, known)
		}
		return nil
	})
}

// UsesGrant reports whether f's template refers to the node's credential at a provider, or at
// any if provider is empty.
func (f *File) UsesGrant(provider string) (uses bool) {
	_ = eachTag(f.Template, func(string) {}, func(name string) error { // checkTemplate reports syntax errors
		p, part := splitGrantValue(name)
		uses = uses || part != "" && (p == provider || provider == "")
		return nil
	})
	return uses
}

func usesGrant(template string) (uses bool) {
	_ = eachTag(template, func(string) {}, func(name string) error { // checkTemplate reports syntax errors
		uses = uses || isGrantValue(name)
		return nil
	})
	return uses
}

func unknownName(name string, known []string) error {
	return fmt.Errorf("unknown variable %q; available: %s", name, strings.Join(known, ", "))
}

// eachTag scans a template, calling name for each {{ name }} and text for everything
// else. {{ "text" }} is a literal, which allows writing two braces.
func eachTag(template string, text func(string), name func(string) error) error {
	for rest, line := template, 1; ; {
		before, after, report := strings.Cut(rest, "{{")
		text(before)
		if !report {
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
			text(strings.TrimSuffix(literal, `"`))
		default:
			if err := name(inside); err != nil {
				return fmt.Errorf("line %d: %w", line, err)
			}
		}
		rest = next
	}
}
