// Package manifest reads the documents of "muster apply". It remembers where each
// object came from, so that any error can be reported by file, line and field.
package manifest

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
	"muster.internal/internal/cli/moduledir"
	"muster.internal/internal/domain/shipped"
)

// A Set is the configuration in a group of files. The zero value is empty.
type Set struct {
	api.Configuration
	// Errors lists the invalid fields, each as "FILE:LINE: FIELD".
	Errors []api.FieldError

	warnings         []string
	bases, usedBases []string // the paths of modules without a name, and those that "from" led to

	sources map[string]source // by path in the configuration, such as "modules[2]"
	defined map[string]source // by kind and name, such as "module web"; detects duplicate definitions
}

// A source records where in a file one object is defined.
type source struct {
	file   string
	node   *yaml.Node
	prefix string           // the key that the object is nested under, if any
	open   moduledir.Opener // gives access to the files that a module refers to
	// expansion is set for a module with variables, whose fields can come from several files.
	expansion *moduledir.Expansion
}

// locate rewrites the field of each error, which is a path within the object, as "FILE:LINE: FIELD".
func (s source) locate(errs ...resource.FieldError) []api.FieldError {
	if s.expansion != nil {
		return s.expansion.Locate(errs...)
	}
	for i, e := range errs {
		errs[i].Field = strictjson.Join(s.prefix, e.Field)
	}
	return api.ErrorsInFile(s.file, resource.LocateInNode(s.node, errs))
}

func (s *Set) report(at source, errs ...resource.FieldError) {
	s.Errors = append(s.Errors, at.locate(errs...)...)
}

func (s *Set) reportf(at source, field, format string, args ...any) {
	s.report(at, resource.FieldError{Field: field, Message: fmt.Sprintf(format, args...)})
}

// Add parses a file of YAML or JSON documents and returns how many it contains.
// Problems are added to s.Errors.
func (s *Set) Add(file string, text []byte) int {
	return s.AddWithSources(file, text, func(string) module.SourceReader { return nil })
}

// AddWithSources is like Add. Through open, modules can refer to other files.
func (s *Set) AddWithSources(file string, text []byte, open moduledir.Opener) int {
	if s.sources == nil {
		s.sources, s.defined = map[string]source{}, map[string]source{}
	}
	documents, err := splitDocuments(text)
	for _, node := range documents {
		s.addDocument(source{file: file, node: node, open: open})
	}
	if err != nil {
		s.report(source{file: file}, resource.ReadError(err))
	}
	return len(documents)
}

// addDocument adds the object in one document to s. The document's top-level keys decide its kind.
func (s *Set) addDocument(at source) {
	if d := (moduledir.Document{File: at.file, Root: at.node}); d.UsesVariables() {
		s.addModuleWithVariables(at, d)
		return
	}
	text, err := resource.NodeToJSON(at.node)
	if err != nil {
		s.report(at, resource.ReadError(err))
		return
	}
	var fields map[string]any
	_ = json.Unmarshal(text, &fields) // fields stays empty if text is not an object
	has := func(kind api.ObjectKind) bool { _, found := fields[string(kind)]; return found }
	switch {
	case has(api.ObjectModule):
		s.addModule(at, text)
	case has(api.ObjectNode):
		var n api.NodeConfiguration
		// Each of these three checks adds its own errors to s.Errors. The last one rejects a duplicate.
		if s.decode(at, text, &n) && s.requireContent(at, n) && s.define(at, "node "+strings.ToLower(n.Node)) {
			s.checkLabels(at, n.Labels)
			s.sources[fmt.Sprintf("nodes[%d]", len(s.Nodes))] = at
			s.Nodes = append(s.Nodes, n)
		}
	case has(api.ObjectBootPolicy):
		var d BootPolicyDocument
		ok := s.decode(at, text, &d)
		at.prefix = string(api.ObjectBootPolicy)
		policy, _ := fields[at.prefix].(map[string]any)
		// These two settings are required, because no default for them would be safe at every site.
		if ok && s.require(at, policy, "auto_enroll", "answer_only_pxe") && s.define(at, "the boot policy") {
			s.sources[at.prefix] = at
			s.BootPolicy = &d.BootPolicy
		}
	case has(api.ObjectExpectedMachine):
		var d ExpectedMachineDocument
		if s.decode(at, text, &d) {
			at.prefix = string(api.ObjectExpectedMachine)
			d.Machine.Line = at.node.Line
			s.sources[fmt.Sprintf("expected_machines[%d]", len(s.ExpectedMachines))] = at
			s.ExpectedMachines = append(s.ExpectedMachines, d.Machine)
		}
	case has(api.ObjectBudget):
		var d BudgetDocument
		if s.decode(at, text, &d) && s.define(at, "the budget") {
			at.prefix = string(api.ObjectBudget)
			s.sources[at.prefix] = at
			s.Budget = &d.Budget
		}
	case has(api.ObjectMaintenance):
		var d MaintenanceDocument
		if s.decode(at, text, &d) && s.define(at, "the maintenance schedule") {
			at.prefix = string(api.ObjectMaintenance)
			s.sources[at.prefix] = at
			s.Maintenance = &d.Maintenance
		}
	default:
		s.reportf(at, "", "unknown kind of document: it must have one of the keys %s", api.JoinList(api.ObjectKinds))
	}
}

// A BudgetDocument is the disruption budget as it is written in a file.
type BudgetDocument struct {
	Budget api.BudgetConfiguration `json:"budget"`
}

// A MaintenanceDocument is the maintenance schedule as it is written in a file.
type MaintenanceDocument struct {
	Maintenance api.MaintenanceConfiguration `json:"maintenance"`
}

// A BootPolicyDocument is the boot policy as it is written in a file.
type BootPolicyDocument struct {
	BootPolicy api.BootPolicy `json:"boot_policy"`
}

// An ExpectedMachineDocument is an expected machine as it is written in a file.
type ExpectedMachineDocument struct {
	Machine api.ExpectedRow `json:"expected_machine"`
}

func (s *Set) addModule(at source, text []byte) {
	m, errs := shipped.Decode(text, at.open(at.file))
	s.report(at, errs...)
	s.keepModule(at, m)
}

func (s *Set) addModuleWithVariables(at source, d moduledir.Document) {
	d.TouchSources(at.open)
	if d.IsBase() {
		s.bases = append(s.bases, filepath.Clean(d.File))
		return
	}
	expansion, errs := moduledir.Expand(d, at.open)
	s.usedBases = append(s.usedBases, expansion.Bases...)
	s.Errors = append(s.Errors, errs...)
	s.warnings = append(s.warnings, expansion.Warnings...)
	if len(errs) == 0 {
		at.expansion = expansion
		s.keepModule(at, expansion.Module)
	}
}

// Warnings describes what is valid in the files, but is probably a mistake. Each starts with a file.
func (s *Set) Warnings() []string {
	warnings := slices.Clone(s.warnings)
	for _, base := range s.bases {
		if !slices.Contains(s.usedBases, base) {
			warnings = append(warnings, base+` is not applied: it has no "module" name, and no module names it in "from"`)
		}
	}
	return warnings
}

func (s *Set) keepModule(at source, m module.Module) {
	for _, warning := range moduledir.TemplateWarnings(m.Resources) {
		s.warnings = append(s.warnings, at.file+": "+warning)
	}
	if s.define(at, "module "+m.Name) {
		s.sources[fmt.Sprintf("modules[%d]", len(s.Modules))] = at
		s.Modules = append(s.Modules, m)
	}
}

// decode unmarshals JSON text into the value that into points to. It adds any errors to s.Errors, and
// reports whether there were none.
func (s *Set) decode(at source, text []byte, into any) bool {
	errs, _ := resource.Decode(text, into)
	s.report(at, errs...)
	return len(errs) == 0
}

// require reports whether a decoded object has all the named fields, and adds an error to s.Errors for
// each field that is missing or null.
func (s *Set) require(at source, fields map[string]any, names ...string) bool {
	before := len(s.Errors)
	for _, name := range names {
		if fields[name] == nil {
			s.reportf(at, name, "is required")
		}
	}
	return len(s.Errors) == before
}

// requireContent reports whether the document of a node sets anything, and adds an error to s.Errors if it does not.
func (s *Set) requireContent(at source, n api.NodeConfiguration) bool {
	if n.Labels == nil && !n.Declares() {
		s.reportf(at, "labels", "is required, unless the document has values or resources")
		return false
	}
	return true
}

// define records that the named object is defined at the given source. If the object already has a
// definition, it adds an error and returns false.
func (s *Set) define(at source, name string) bool {
	if first, found := s.defined[name]; found {
		s.reportf(at, "", "%s is already defined at %s:%d", name, first.file, first.node.Line)
		return false
	}
	s.defined[name] = at
	return true
}

func (s *Set) checkLabels(at source, labels map[string]string) {
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		if err := api.ValidateLabel(key, labels[key]); err != nil {
			// ValidateLabel's error is always a Problem with one field error.
			s.reportf(at, "labels."+key, "%s", err.(*api.Problem).Errors[0].Message)
		}
	}
}

// Locate rewrites an error that the control plane found in s.Configuration, so that it
// names the file and line.
func (s *Set) Locate(e api.FieldError) api.FieldError {
	object, field, _ := strings.Cut(e.Field, ".")
	if at, found := s.sources[object]; found {
		return at.locate(resource.FieldError{Field: field, Message: e.Message})[0]
	}
	return e
}
