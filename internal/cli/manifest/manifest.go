// Package manifest reads the documents of "muster apply". It remembers where each
// object came from, so that any error can be reported by file, line and field.
package manifest

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
)

// A Set is the configuration in a group of files. The zero value is empty.
type Set struct {
	api.Configuration
	// Errors lists the invalid fields, each as "FILE:LINE: FIELD".
	Errors []api.FieldError

	sources map[string]source // by path in the configuration, such as "modules[2]"
	defined map[string]source // by kind and name
}

// A source is the text of one object.
type source struct {
	file   string
	node   *yaml.Node
	prefix string // the key that the object is nested under, if any
	read   module.SourceReader
}

// position returns "FILE:LINE" for a field of the object.
func (s source) position(field string) string {
	return fmt.Sprintf("%s:%d", s.file, lineOf(s.node, strictjson.Join(s.prefix, field)))
}

func (s source) describe(field string) string {
	return strings.TrimSuffix(s.position(field)+": "+strictjson.Join(s.prefix, field), ": ")
}

func (s *Set) reportf(at source, field, format string, args ...any) {
	s.Errors = append(s.Errors, api.FieldError{Field: at.describe(field), Message: fmt.Sprintf(format, args...)})
}

// Add parses a file of YAML or JSON documents and returns how many it contains.
// Problems are added to s.Errors.
func (s *Set) Add(file string, text []byte) int { return s.AddWithSources(file, text, nil) }

// AddWithSources is like Add. If read is not nil, modules can refer to files.
func (s *Set) AddWithSources(file string, text []byte, read module.SourceReader) int {
	if s.sources == nil {
		s.sources, s.defined = map[string]source{}, map[string]source{}
	}
	documents, err := splitDocuments(text)
	for _, node := range documents {
		s.addDocument(source{file: file, node: node, read: read})
	}
	if err != nil {
		s.Errors = append(s.Errors, syntaxError(file, err))
	}
	return len(documents)
}

var yamlErrorLine = regexp.MustCompile(`(?s)line (\d+): (.*)`)

func syntaxError(file string, err error) api.FieldError {
	if m := yamlErrorLine.FindStringSubmatch(err.Error()); m != nil {
		return api.FieldError{Field: file + ":" + m[1], Message: m[2]}
	}
	return api.FieldError{Field: file + ":1", Message: strings.TrimPrefix(err.Error(), "yaml: ")}
}

func (s *Set) addDocument(at source) {
	text, err := resource.NodeToJSON(at.node)
	if e, is := errors.AsType[*strictjson.Error](err); is {
		line := cmp.Or(e.Line, lineOf(at.node, e.Field))
		field := strings.TrimSuffix(fmt.Sprintf("%s:%d: %s", at.file, line, e.Field), ": ")
		s.Errors = append(s.Errors, api.FieldError{Field: field, Message: e.Message})
		return
	} else if err != nil {
		s.Errors = append(s.Errors, syntaxError(at.file, err))
		return
	}
	var fields map[string]any
	_ = json.Unmarshal(text, &fields) // fields stays empty if text is not an object
	has := func(kind api.ObjectKind) bool { _, found := fields[string(kind)]; return found }
	switch {
	case has(api.ObjectModule):
		s.addModule(at, text)
	case has(api.ObjectNode):
		var n api.NodeLabels
		if s.decode(at, text, &n) && s.require(at, fields, "labels") && s.define(at, "node "+strings.ToLower(n.Node)) {
			s.checkLabels(at, n.Labels)
			s.sources[fmt.Sprintf("nodes[%d]", len(s.Nodes))] = at
			s.Nodes = append(s.Nodes, n)
		}
	case has(api.ObjectBootPolicy):
		var d BootPolicyDocument
		ok := s.decode(at, text, &d)
		at.prefix = string(api.ObjectBootPolicy)
		policy, _ := fields[at.prefix].(map[string]any)
		// No default for these two would be safe at every site.
		if ok && s.require(at, policy, "auto_enroll", "answer_only_pxe") && s.define(at, "the boot policy") {
			s.sources[at.prefix], s.BootPolicy = at, &d.BootPolicy
		}
	case has(api.ObjectExpectedMachine):
		var d ExpectedMachineDocument
		if s.decode(at, text, &d) {
			at.prefix, d.Machine.Line = string(api.ObjectExpectedMachine), at.node.Line
			s.sources[fmt.Sprintf("expected_machines[%d]", len(s.ExpectedMachines))] = at
			s.ExpectedMachines = append(s.ExpectedMachines, d.Machine)
		}
	default:
		s.reportf(at, "", "unknown kind of document: it must have one of the keys %s", api.JoinList(api.ObjectKinds))
	}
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
	var m module.Module
	if !s.decode(at, text, &m) || !s.define(at, "module "+m.Name) {
		return
	}
	numbered := m
	if m.Version == 0 {
		numbered.Version = 1
	}
	var errs []error
	if at.read != nil {
		errs = m.InlineSources(at.read) // also changes numbered, which shares the resources
	}
	if len(errs) == 0 {
		errs = numbered.Validate()
	}
	for _, err := range errs {
		field, message, _ := strings.Cut(strings.TrimPrefix(err.Error(), "module "+m.Name+": "), ": ")
		field, message = narrowToResource(field, message)
		s.reportf(at, field, "%s", message)
	}
	s.sources[fmt.Sprintf("modules[%d]", len(s.Modules))] = at
	s.Modules = append(s.Modules, m)
}

// resourceError matches the start of an error in a resource, such as
// "resource 2 (file:/etc/motd): file.mode: ".
var resourceError = regexp.MustCompile(`^resource (\d+)(?: \((\w+):.*?\))?: (?:([a-z_.]+): )?`)

// narrowToResource moves the position of a resource from an error message into its field.
func narrowToResource(field, message string) (string, string) {
	m := resourceError.FindStringSubmatch(message)
	if m == nil {
		return field, message
	}
	number, _ := strconv.Atoi(m[1])
	return strictjson.Join(fmt.Sprintf("%s[%d]", field, number-1), cmp.Or(m[3], m[2])), message[len(m[0]):]
}

// decode stores JSON text in the value that into points to, and reports whether it fits.
func (s *Set) decode(at source, text []byte, into any) bool {
	flaws := strictjson.NewReader(text, strictjson.Options{}).Decode(into)
	for _, e := range flaws {
		s.reportf(at, e.Field, "%s", e.Message)
	}
	return len(flaws) == 0
}

// require reports whether fields has a value for each of names.
func (s *Set) require(at source, fields map[string]any, names ...string) bool {
	before := len(s.Errors)
	for _, name := range names {
		if fields[name] == nil {
			s.reportf(at, name, "is required")
		}
	}
	return len(s.Errors) == before
}

// define reports whether this is the first definition of the named object.
func (s *Set) define(at source, name string) bool {
	if first, found := s.defined[name]; found {
		s.reportf(at, "", "%s is already defined at %s", name, first.position(""))
		return false
	}
	s.defined[name] = at
	return true
}

func (s *Set) checkLabels(at source, labels map[string]string) {
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		if err := api.ValidateLabel(key, labels[key]); err != nil {
			s.reportf(at, "labels."+key, "%s", err.(*api.Problem).Errors[0].Message)
		}
	}
}

// Locate rewrites an error that the control plane found in s.Configuration, so that it
// names the file and line.
func (s *Set) Locate(e api.FieldError) api.FieldError {
	object, field, _ := strings.Cut(e.Field, ".")
	if at, found := s.sources[object]; found {
		field, e.Message = narrowToResource(field, e.Message)
		e.Field = at.describe(field)
	}
	return e
}
