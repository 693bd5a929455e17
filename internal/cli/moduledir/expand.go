package moduledir

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/jinja"
)

// A place is the file of a node, and the variables that its expressions can use.
type place struct {
	file        string
	environment jinja.Environment
}

// expand returns a copy of n, which is decoded into type t, with its expressions replaced by their values. Late
// variables keep the form that package jinja gives them. It returns nil if the field is left out, or has an error.
func (x *expander) expand(at place, n *yaml.Node, t reflect.Type) *yaml.Node {
	n = resolveAlias(n)
	expanded := &yaml.Node{Kind: n.Kind, Line: n.Line}
	switch {
	case n.Kind == yaml.SequenceNode && t == reflect.TypeFor[[]resource.Resource]():
		resources, omitted := x.expandResources(at, n.Content)
		resolveReferences(resources, omitted)
		expanded.Content = resources
	case n.Kind == yaml.SequenceNode:
		for _, element := range n.Content {
			expanded.Content = appendElement(expanded.Content, x.expand(at, element, fieldType(t, "")))
		}
	case n.Kind == yaml.MappingNode:
		for key, value := range entries(n) {
			isControl := t == resourceType && (key.Value == "when" || key.Value == "loop")
			if isControl {
				continue
			}
			if key.Value != "template" && strings.Contains(value.Value, "{%") {
				x.warn(at.file, value, "%s contains {%%, which is kept as text; statements work in vars and in .j2 files", key.Value)
			}
			if entry := x.expand(at, value, fieldType(t, key.Value)); entry != nil {
				expanded.Content = append(expanded.Content, key, entry)
			}
		}
	case n.Tag == "!!str" && strings.Contains(n.Value, "{{"):
		value, err := at.environment.ExpandField(positionOf(at.file, n), n.Value)
		if !x.report(err) {
			return nil
		}
		// Leaving the field out could widen a placement rule to every node.
		if hasNull(value) {
			x.report(errorAt(at.file, n, "%s is null or contains null; give it a value, or leave it out with | default(omit, true)", n.Value))
		}
		expanded = toNode(value, t, n.Line)
	default:
		*expanded = *n
	}
	if t == reflect.TypeFor[resource.File]() {
		x.expandContent(at, expanded)
	}
	return expanded
}

func (x *expander) warn(file string, n *yaml.Node, format string, args ...any) {
	warning := fmt.Sprintf("%s:%d: ", file, n.Line) + fmt.Sprintf(format, args...)
	if !slices.Contains(x.Warnings, warning) {
		x.Warnings = append(x.Warnings, warning)
	}
}

// visitText calls visit for each text in n, which may be nil.
func visitText(n *yaml.Node, visit func(*yaml.Node)) {
	if n == nil {
		return
	}
	if n.Tag == "!!str" {
		visit(n)
	}
	for _, child := range n.Content {
		visitText(child, visit)
	}
}

// These match a brace that would start a tag in a plain template. A brace at the end may precede a tag.
var (
	openingBrace      = regexp.MustCompile(`\{\{+|\{$`)
	openingBraceOrTag = regexp.MustCompile(`\{+%|\{\{+|\{$`) // so that Jinja's output draws no warning
)

// withTags writes the late variables of rendered text as tags, and escapes the braces that special matches.
func withTags(text string, special *regexp.Regexp) string {
	literals, tags := jinja.SplitLate(text)
	out := new(strings.Builder)
	for i, literal := range literals {
		if special != nil {
			literal = special.ReplaceAllStringFunc(literal, func(s string) string { return strings.ReplaceAll(s, "{", `{{ "{" }}`) })
		}
		out.WriteString(literal)
		if i < len(tags) {
			out.WriteString("{{ " + tags[i] + " }}")
		}
	}
	return out.String()
}

// expandContent turns the content, template or template_source of an expanded file into a plain one.
func (x *expander) expandContent(at place, file *yaml.Node) {
	if file == nil || file.Kind != yaml.MappingNode {
		return
	}
	contentFields := []string{"content", "template", "template_source"}
	var given []string
	for pair := range slices.Chunk(file.Content, 2) {
		key, value := pair[0], pair[1]
		if key.Value == "source" && isJinja(value.Value) {
			x.warn(at.file, value, "source copies %s unchanged; to render it, write template_source", value.Value)
		}
		if !slices.Contains(contentFields, key.Value) || value.Tag != "!!str" {
			continue
		}
		given = append(given, key.Value)
		if len(given) > 1 {
			x.report(errorAt(at.file, key, "the file has both %s and %s", given[0], given[1]))
		}

		text, special := value.Value, openingBrace
		if key.Value == "template_source" {
			if isJinja(value.Value) {
				special = openingBraceOrTag
			}
			text = x.renderSource(at, value)
		}
		_, tags := jinja.SplitLate(text)
		if text == "" || key.Value == "content" && len(tags) == 0 {
			pair[0], pair[1] = textNode("content", key.Line), textNode(text, value.Line)
		} else {
			pair[0], pair[1] = textNode("template", key.Line), textNode(withTags(text, special), value.Line)
		}
	}
}

// renderSource returns the rendered text of the file that a template_source names.
func (x *expander) renderSource(at place, name *yaml.Node) string {
	if isJinja(name.Value) {
		text, err := at.environment.RenderFile(positionOf(at.file, name), name.Value)
		x.report(err)
		return text
	}
	file, source, err := x.readTemplate(name.Value, "")
	if err != nil {
		x.report(errorAt(at.file, name, "cannot read %q: %v", name.Value, err))
		return ""
	}
	text, err := at.environment.RenderPlain(jinja.Position{File: file, Line: 1}, source)
	x.report(err)
	return text
}

// readTemplate reads a template. One that another includes is first looked for next to that one.
func (x *expander) readTemplate(name, from string) (file, source string, err error) {
	read := func(dir, name string) ([]byte, error) {
		directory, content, err := x.findFile(dir, name)
		file = filepath.Join(directory, dir, name)
		return content, err
	}
	var content []byte
	err = fs.ErrNotExist
	if from != "" && !path.IsAbs(name) {
		content, err = module.ReadSource(path.Join(path.Dir(from), name), read)
	}
	if errors.Is(err, fs.ErrNotExist) {
		content, err = module.ReadSource(path.Clean(name), read)
	}
	if err != nil {
		return "", "", err
	}
	if len(content) > module.MaxBytes {
		return "", "", fmt.Errorf("it is larger than %d MiB", module.MaxBytes>>20)
	}
	if !utf8.Valid(content) {
		return "", "", errors.New("it is not UTF-8 text")
	}
	return file, string(content), nil
}
