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

// MaxErrors is the number of errors that are reported for one document.
const MaxErrors = 50

// A FieldError is one error in a declaration, a module or another document.
type FieldError struct {
	// Field is a path such as "resources[2].file.mode". It is empty for the whole document.
	Field   string
	Message string
	// Ref identifies the resource for a reader who has no file to look at. It may be empty.
	Ref Ref
	// Line is counted from 1. It is 0 if it is not known.
	Line int

	meant string // the path of the valid field that was suggested for an unknown one
}

// Error returns the field and the message. Without a line, it also names the resource.
func (e FieldError) Error() string {
	switch {
	case e.Field == "":
		return e.Message
	case e.Line == 0 && e.Ref.Key() != "":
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
	Source string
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

// Locate finds the lines of errs in text, which is one YAML or JSON document. It reads text again,
// so that a valid document costs nothing. Text of a single line gets no line numbers.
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

// LocateInNode is like Locate, for a document that has been read. root may be nil.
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
			digits, rest, _ := strings.Cut(strings.TrimPrefix(path, "["), "]")
			if i, err := strconv.Atoi(digits); err == nil && i >= 0 && i < len(n.Content) {
				next, line, path = n.Content[i], n.Content[i].Line, rest
			}
		case yaml.MappingNode:
			for i := 0; i < len(n.Content) && next == nil; i += 2 {
				// Keys such as label names may contain dots, so the path cannot be split first.
				if key := n.Content[i].Value; isWithin(path, key) {
					next, line, path = n.Content[i+1], n.Content[i].Line, path[len(key):]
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

// isWithin reports whether field is parent, or is below it.
func isWithin(field, parent string) bool {
	rest, found := strings.CutPrefix(field, parent)
	return found && (rest == "" || rest[0] == '.' || rest[0] == '[')
}

var yamlErrorLine = regexp.MustCompile(`(?s)line (\d+): (.*)`)

// ReadError describes an error from reading YAML or JSON, such as that of ToJSON.
func ReadError(err error) FieldError {
	if e, is := errors.AsType[*strictjson.Error](err); is {
		return describeFlaw(e)
	}
	if m := yamlErrorLine.FindStringSubmatch(err.Error()); m != nil {
		line, _ := strconv.Atoi(m[1])
		return FieldError{Message: m[2], Line: line}
	}
	return FieldError{Message: strings.TrimPrefix(err.Error(), "yaml: ")}
}

// Decode stores as much of a JSON text as fits in what into points to, and returns what did not
// fit. If the text is not well-formed, complete is false and that is the only error.
func Decode(text []byte, into any) (errs []FieldError, complete bool) {
	in := strictjson.NewReader(text, strictjson.Options{})
	flaws := in.Decode(into)
	if err := in.Close(); err != nil {
		return []FieldError{ReadError(err)}, false
	}
	return appendFlaws(nil, "", "", flaws), true
}

// appendFlaws adds the flaws of the value at parent, until there are MaxErrors.
func appendFlaws(errs []FieldError, parent string, ref Ref, flaws strictjson.Errors) []FieldError {
	for _, flaw := range flaws[:min(len(flaws), max(MaxErrors-len(errs), 0))] {
		flaw.Field = strictjson.Join(parent, flaw.Field)
		e := describeFlaw(flaw)
		e.Ref = ref
		errs = append(errs, e)
	}
	return errs
}

func describeFlaw(flaw *strictjson.Error) FieldError {
	e := FieldError{Field: flaw.Field, Message: flaw.Message, Line: flaw.Line}
	if why := whyUnsupported(flaw); why != "" {
		e.Message = why
		return e
	}
	switch flaw.Flaw {
	case strictjson.Syntax:
		e.Field = "" // where the reader stopped, which need not be the cause
	case strictjson.WrongType:
		if len(flaw.Valid) > 0 {
			e.Message += "; valid fields are " + strings.Join(flaw.Valid, ", ")
		}
	case strictjson.UnknownField:
		known := slices.Concat(flaw.Valid, strings.Fields(unsupportedKeys[flaw.In]))
		if name := nearestField(flaw.Name, known); name != "" {
			e.Message = fmt.Sprintf("unknown field; did you mean %q?", name)
			e.meant = strings.TrimSuffix(flaw.Field, flaw.Name) + name
		}
	}
	return e
}

// foreignFields maps the names in Compose, Kubernetes and Ansible to those in muster.
var foreignFields = map[string]string{
	"args": "command", "cmd": "command", "entrypoint": "command", "env": "environment", "volumes": "mounts",
	"volumemounts": "mounts", "container_name": "name", "depends_on": "after", "healthcheck": "health",
	"name": "module", "requests": "asks", "selector": "where", "nodeselector": "where", "dest": "path", "src": "source",
	"replicas": "place.replicas",
}

// nearestField returns the valid field that name probably stands for, or "".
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

// Combine returns the errors from decoding a document, followed by those from validating what was
// decoded. It leaves out the latter if they may only be a consequence, as "image is required" is of
// a misspelled "imgae".
func Combine(decoding, validation []FieldError) []FieldError {
	all := slices.Clip(decoding)
	for _, v := range validation {
		causes := func(d FieldError) bool {
			return isWithin(d.Field, v.Field) || isWithin(v.Field, d.Field) || d.meant != "" && isWithin(v.Field, d.meant)
		}
		if len(all) < MaxErrors && !slices.ContainsFunc(decoding, causes) {
			all = append(all, v)
		}
	}
	return all
}
