// Package moduledir expands a module's variables, Jinja templates, conditions and loops into the plain module
// that the control plane stores. It works on YAML nodes, so that every error keeps its file and line.
package moduledir

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/jinja"
	"muster.internal/internal/domain/shipped"
)

// maxBases limits a chain of "from" fields, and so ends one that leads in a circle.
const maxBases = 8

// An Opener returns the reader of the files next to a module.yaml. It returns nil for a file with another name.
type Opener func(file string) module.SourceReader

// A Document is a module's definition as it was written.
type Document struct {
	File string // the path, or a description such as "standard input"
	Root *yaml.Node
}

// UsesVariables reports whether the document needs Expand. In any other, "{{" keeps its plain meaning.
func (d Document) UsesVariables() bool {
	if field(d.Root, "node") != nil {
		return false // a node's own resources have no variables
	}
	if field(d.Root, "vars") != nil || field(d.Root, "from") != nil {
		return true
	}
	return slices.ContainsFunc(resourceNodes(d.Root), func(r *yaml.Node) bool {
		source := field(field(r, "file"), "template_source")
		hasJinja := source != nil && isJinja(source.Value)
		return hasJinja || field(r, "when") != nil || field(r, "loop") != nil
	})
}

// IsBase reports whether the document is a directory's module without a name, which only others use.
func (d Document) IsBase() bool {
	if filepath.Base(d.File) != module.DirectoryFile || !d.UsesVariables() {
		return false
	}
	// An unknown key may be a misspelling of "module". Expand reports it.
	for pair := range slices.Chunk(d.Root.Content, 2) {
		key := pair[0].Value
		isKnown := key == "vars" || key == "from" || fieldType(moduleType, key) != anyType
		if key == "module" || !isKnown {
			return false
		}
	}
	return true
}

// TouchSources asks for every file that the document's resources name, whatever their conditions, so that
// the opener learns which files of the directory are not documents.
func (d Document) TouchSources(open Opener) {
	read := open(d.File)
	for _, r := range resourceNodes(d.Root) {
		for _, key := range []string{"source", "template_source"} {
			if source := field(field(r, "file"), key); source != nil && read != nil {
				_, _ = module.ReadSource(source.Value, read) // Expand reports a missing file, if it needs it.
			}
		}
	}
}

func isJinja(name string) bool { return strings.HasSuffix(name, ".j2") }

// resourceNodes returns the resources of a module's definition.
func resourceNodes(root *yaml.Node) (all []*yaml.Node) {
	handOver := field(root, "hand_over")
	for _, list := range []*yaml.Node{field(root, "resources"), field(handOver, "leaving"), field(handOver, "arriving")} {
		if list != nil {
			all = append(all, list.Content...)
		}
	}
	return all
}

// An Expansion is a plain module, and what is needed to find the origin of its fields.
type Expansion struct {
	Module   module.Module
	Warnings []string // each starts with a file and a line
	Bases    []string // the paths of the module.yaml files that "from" led to

	root    *yaml.Node
	file    string
	origins map[string]string // the file of each top-level field, and of each resource, as in "resources[2]"
}

// Locate rewrites errors in the fields of e.Module as "FILE:LINE: FIELD".
func (e *Expansion) Locate(errs ...resource.FieldError) (located []api.FieldError) {
	for _, err := range resource.LocateInNode(e.root, errs) {
		element, _, _ := strings.Cut(err.Field, ".")
		topField, _, _ := strings.Cut(element, "[")
		file := cmp.Or(e.origins[element], e.origins[topField], e.file)
		located = append(located, api.ErrorsInFile(file, []resource.FieldError{err})...)
	}
	return located
}

// An expander holds the state of one call of Expand.
type expander struct {
	Expansion
	open      Opener
	layers    []Document // the document, its base, that one's base, and so on
	variables *variables
	errs      []api.FieldError
}

// Expand returns the validated plain module that d describes, or else its errors, each as "FILE:LINE".
// The result depends only on the files that it reads.
func Expand(d Document, open Opener) (*Expansion, []api.FieldError) {
	x := &expander{open: open}
	x.file, x.origins = d.File, map[string]string{}
	x.root = &yaml.Node{Kind: yaml.MappingNode, Line: d.Root.Line}
	if !x.report(x.readLayers(d)) {
		return &x.Expansion, x.errs
	}
	x.variables = newVariables(x.layers, x.readTemplate)

	for _, layer := range x.layers {
		for key, value := range entries(layer.Root) {
			_, isReplaced := x.origins[key.Value]
			if isReplaced || key.Value == "vars" || key.Value == "from" {
				continue
			}
			x.origins[key.Value] = layer.File
			if key.Value == "resources" {
				x.root.Content = append(x.root.Content, key, x.joinResources(value.Line))
				continue
			}
			at := place{file: layer.File, environment: x.variables.environment(nil)}
			if expanded := x.expand(at, value, fieldType(moduleType, key.Value)); expanded != nil {
				x.root.Content = append(x.root.Content, key, expanded)
			}
		}
	}
	if len(x.errs) == 0 {
		x.report(x.variables.checkOverrides())
	}
	if len(x.errs) > 0 {
		return &x.Expansion, x.errs
	}

	visitText(x.root, func(text *yaml.Node) { text.Value = withTags(text.Value, nil) })
	text, err := resource.NodeToJSON(x.root)
	if err != nil {
		return &x.Expansion, x.Locate(resource.ReadError(err))
	}
	var errs []resource.FieldError
	x.Module, errs = shipped.Decode(text, x.readFile)
	return &x.Expansion, x.Locate(errs...)
}

// report records err, which is nil or a *jinja.Error, and reports whether it was nil. A loop can repeat an error.
func (x *expander) report(err error) bool {
	if err == nil {
		return true
	}
	failure := err.(*jinja.Error)
	described := api.FieldError{Field: fmt.Sprintf("%s:%d", failure.File, failure.Line), Message: failure.Message}
	if !slices.Contains(x.errs, described) {
		x.errs = append(x.errs, described)
	}
	return false
}

func errorAt(file string, n *yaml.Node, format string, args ...any) error {
	return &jinja.Error{Position: jinja.Position{File: file, Line: n.Line}, Message: fmt.Sprintf(format, args...)}
}

// readLayers follows the "from" fields, starting at d.
func (x *expander) readLayers(d Document) error {
	for {
		if err := checkSyntax(d.File, d.Root); err != nil {
			return err
		}
		x.layers = append(x.layers, d)
		from := field(d.Root, "from")
		if from == nil {
			return nil
		}
		if len(x.layers) > maxBases {
			return errorAt(d.File, from, "from: the modules refer to each other in a circle")
		}
		if from.Value == "" || filepath.IsAbs(from.Value) {
			return errorAt(d.File, from, "from must be the path of a module's directory, relative to this file")
		}

		file := filepath.Join(filepath.Dir(d.File), from.Value, module.DirectoryFile)
		x.Bases = append(x.Bases, file)
		read := x.open(file)
		if read == nil {
			return errorAt(d.File, from, "from cannot be used here")
		}
		text, err := read(".", module.DirectoryFile)
		if err != nil {
			return errorAt(d.File, from, "from: cannot read %s: %v", file, err)
		}
		var document yaml.Node
		if err := yaml.Unmarshal(text, &document); err != nil {
			syntaxError := resource.ReadError(err)
			return errorAt(file, &yaml.Node{Line: max(1, syntaxError.Line)}, "%s", syntaxError.Message)
		}
		if len(document.Content) == 0 || document.Content[0].Kind != yaml.MappingNode {
			return errorAt(d.File, from, "from: %s does not define a module", file)
		}
		d = Document{file, document.Content[0]}
	}
}

// findFile reads a file from the first module directory that has it, so that a directory can replace
// a template of its base. It also returns that directory.
func (x *expander) findFile(dir, name string) (directory string, content []byte, err error) {
	err = errors.New("only a directory with a module.yaml can have files")
	for _, layer := range x.layers {
		read := x.open(layer.File)
		if read == nil {
			continue
		}
		content, err = read(dir, name)
		if !errors.Is(err, fs.ErrNotExist) {
			return filepath.Dir(layer.File), content, err
		}
	}
	return "", nil, err
}

func (x *expander) readFile(dir, name string) ([]byte, error) {
	_, content, err := x.findFile(dir, name)
	return content, err
}

// TemplateWarnings returns a warning for each of the resources whose plain template looks like Jinja.
func TemplateWarnings(resources []resource.Resource) (warnings []string) {
	for _, r := range resources {
		if r.File != nil && strings.Contains(r.File.Template, "{%") {
			warnings = append(warnings, fmt.Sprintf("the template of %s contains {%%, which is delivered as text; "+
				"for Jinja, put it in a module directory, as a template_source that ends in .j2", r.Ref()))
		}
	}
	return warnings
}
