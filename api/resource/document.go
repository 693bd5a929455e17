package resource

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/strictjson"
)

// MaxErrors is the maximum number of errors that are reported for one document.
const MaxErrors = 50

// A FieldError is one error in a declaration, a module or another document.
type FieldError struct {
	// Field is a path such as "resources[2].file.mode". It is empty for the whole document.
	Field   string
	Message string
	// Ref identifies the resource that has the error, so that the message can name it when the line
	// is unknown. Ref may be empty.
	Ref Ref
	// Line is counted from 1. It is 0 if it is not known.
	Line int

	suggestedField string // for an unknown field, the path of the valid field that Message suggests
}

// Error returns the field and the message. If the line is unknown, the result also names the
// resource, as in "resources[2] (file:/etc/motd): file.mode: ...".
func (e FieldError) Error() string {
	switch {
	case e.Field == "":
		return e.Message
	case e.Line == 0 && e.Ref.Key() != "":
		// Split the path after the resource's index, as in "resources[2]", and insert Ref there.
		resource, field, _ := strings.Cut(e.Field, "]")
		return fmt.Sprintf("%s] (%s): %s", resource, e.Ref, FieldError{Field: strings.TrimPrefix(field, "."), Message: e.Message})
	}
	return e.Field + ": " + e.Message
}

// Position returns "SOURCE:LINE", or source if the line is not known.
func (e FieldError) Position(source string) string {
	if e.Line == 0 {
		return source
	}
	return source + ":" + strconv.Itoa(e.Line)
}

// A DocumentError lists up to MaxErrors errors of a document, in the order of their lines.
type DocumentError struct {
	Source string // names the document, usually by its file name
	Errors []FieldError
}

// Error returns a line for each error, as in "web.yaml:7: place.spread: ...".
func (e *DocumentError) Error() string {
	lines := make([]string, len(e.Errors))
	for i, f := range e.Errors {
		lines[i] = f.Position(e.Source) + ": " + f.Error()
	}
	if len(lines) == MaxErrors {
		lines = append(lines, fmt.Sprintf("%s: only the first %d errors are listed", e.Source, MaxErrors))
	}
	return strings.Join(lines, "\n")
}

// Locate returns errs with their line numbers in text, which is one YAML or JSON document. source is
// the document's name for messages. Locate parses the already decoded text again, so that the
// decoder need not track lines for documents that turn out to be valid.
// The errors get no line numbers if text is a single line.
func Locate(source string, text []byte, errs []FieldError) *DocumentError {
	var root *yaml.Node
	if len(text) <= MaxBytes && bytes.Contains(bytes.TrimSpace(text), []byte("\n")) {
		var document yaml.Node
		if all, err := JSONToNodes(text); err == nil {
			root = all[0]
		} else if yaml.Unmarshal(text, &document) == nil && len(document.Content) > 0 {
			root = document.Content[0]
		}
	}
	return &DocumentError{source, LocateInNode(root, errs)}
}

// LocateInNode is like Locate, for a document that has already been parsed. It returns at most
// MaxErrors errors, sorted by line. If root is nil, it adds no line numbers.
func LocateInNode(root *yaml.Node, errs []FieldError) []FieldError {
	errs = slices.Clone(errs[:min(len(errs), MaxErrors)])
	for i, e := range errs {
		if root != nil && e.Line == 0 {
			errs[i].Line = lineOf(root, e.Field)
		}
	}
	slices.SortStableFunc(errs, func(a, b FieldError) int { return a.Line - b.Line })
	return errs
}

// lineOf returns the line of the field at a path, or of its nearest ancestor that is present.
func lineOf(n *yaml.Node, path string) int {
	line := n.Line
	for path != "" {
		var next *yaml.Node
		switch n.Kind {
		case yaml.SequenceNode:
			index, rest, _ := strings.Cut(strings.TrimPrefix(path, "["), "]")
			if i, err := strconv.Atoi(index); err == nil && i >= 0 && i < len(n.Content) {
				next = n.Content[i]
				line, path = next.Line, rest
			}
		case yaml.MappingNode:
			for i := 0; i < len(n.Content); i += 2 { // the content alternates between keys and values
				// Keys such as label names may contain dots, so the path cannot be split first.
				if key := n.Content[i]; isWithin(path, key.Value) {
					next = n.Content[i+1]
					line, path = key.Line, path[len(key.Value):]
					break
				}
			}
		}
		if next == nil {
			break
		}
		n, path = next, strings.TrimPrefix(path, ".")
	}
	return line
}

// isWithin reports whether its first argument, a path such as "a.b[0]", is equal to or nested in its
// second argument, a path such as "a.b".
func isWithin(field, parent string) bool {
	rest, found := strings.CutPrefix(field, parent)
	if !found {
		return false
	}
	return rest == "" || rest[0] == '.' || rest[0] == '['
}

var yamlErrorLine = regexp.MustCompile(`(?s)line (\d+): (.*)`)

// ReadError converts an error from reading YAML or JSON, such as one from ToJSON, to a FieldError.
// It takes the line number from the YAML parser's message, if that has one.
func ReadError(err error) FieldError {
	if e, ok := errors.AsType[*strictjson.Error](err); ok {
		return describeFlaw(e)
	}
	if m := yamlErrorLine.FindStringSubmatch(err.Error()); m != nil {
		line, _ := strconv.Atoi(m[1])
		return FieldError{Message: m[2], Line: line}
	}
	return FieldError{Message: strings.TrimPrefix(err.Error(), "yaml: ")}
}

// Decode decodes a JSON text and stores the result through the given pointer. It continues after
// unknown fields and values of the wrong type, and returns an error for each, up to MaxErrors. If the
// text is not well-formed JSON, complete is false and errs holds only the syntax error.
func Decode(text []byte, into any) (errs []FieldError, complete bool) {
	in := strictjson.NewReader(text, strictjson.Options{})
	flaws := in.Decode(into)
	if err := in.Close(); err != nil {
		return []FieldError{ReadError(err)}, false
	}
	return appendFlaws(nil, "", "", flaws), true
}

// appendFlaws appends the decoder's errors to errs, until errs has MaxErrors. parent is the path of
// the decoded value, and ref identifies its resource. Both may be empty.
func appendFlaws(errs []FieldError, parent string, ref Ref, flaws strictjson.Errors) []FieldError {
	for _, flaw := range flaws {
		if len(errs) >= MaxErrors {
			break
		}
		flaw.Field = strictjson.Join(parent, flaw.Field)
		e := describeFlaw(flaw)
		e.Ref = ref
		errs = append(errs, e)
	}
	return errs
}

// describeFlaw converts a decoder's error to a FieldError, with a hint at the valid fields if possible.
func describeFlaw(flaw *strictjson.Error) FieldError {
	e := FieldError{Field: flaw.Field, Message: flaw.Message, Line: flaw.Line}
	if reason := unsupportedReason(flaw); reason != "" {
		e.Message = reason
		return e
	}
	switch flaw.Flaw {
	case strictjson.Syntax:
		e.Field = "" // the field is only where the reader stopped, and need not be the cause
	case strictjson.WrongType:
		if len(flaw.Valid) > 0 {
			e.Message += "; valid fields are " + strings.Join(flaw.Valid, ", ")
		}
	case strictjson.UnknownField:
		known := slices.Concat(flaw.Valid, strings.Fields(unsupportedKeys[flaw.In]))
		if name := nearestField(flaw.Name, known); name != "" {
			e.Message = fmt.Sprintf("unknown field; did you mean %q?", name)
			e.suggestedField = strings.TrimSuffix(flaw.Field, flaw.Name) + name
		}
	}
	return e
}

// foreignFields maps field names from Compose, Kubernetes and Ansible to their equivalents in muster.
var foreignFields = map[string]string{
	"args": "command", "cmd": "command", "entrypoint": "command", "env": "environment", "volumes": "mounts",
	"volumemounts": "mounts", "container_name": "name", "depends_on": "after", "healthcheck": "health",
	"name": "module", "requests": "asks", "selector": "where", "nodeselector": "where", "dest": "path", "src": "source",
	"replicas": "place.replicas",
}

// nearestField returns the valid field that the author probably meant by an unknown field name, or
// "". It tries the field names of other tools, then misspellings, then a missing unit suffix.
func nearestField(name string, valid []string) string {
	name = strings.ToLower(name)
	if first, _, _ := strings.Cut(foreignFields[name], "."); slices.Contains(valid, first) {
		return foreignFields[name]
	}
	if nearest := strictjson.Nearest(name, valid); nearest != "" {
		return nearest
	}
	for _, field := range valid {
		if strings.HasPrefix(field, name+"_") { // a missing unit, as in memory_mib
			return field
		}
	}
	return ""
}

// Combine returns the errors from decoding a document, followed by the errors from validating the
// decoded value. It leaves out a validation error that a decoding error may have caused. For
// example, a misspelled "imgae" also causes an error about the missing "image".
func Combine(decoding, validation []FieldError) []FieldError {
	all := slices.Clip(decoding)
	for _, v := range validation {
		mayBeCause := func(d FieldError) bool {
			fieldsOverlap := isWithin(d.Field, v.Field) || isWithin(v.Field, d.Field)
			isMisspelling := d.suggestedField != "" && isWithin(v.Field, d.suggestedField)
			return fieldsOverlap || isMisspelling
		}
		if len(all) < MaxErrors && !slices.ContainsFunc(decoding, mayBeCause) {
			all = append(all, v)
		}
	}
	return all
}
