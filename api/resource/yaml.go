package resource

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/strictjson"
)

// ErrNotObject means that a declaration or module is a list, a single value or nothing.
var ErrNotObject = errors.New(`input must be an object with "resources"`)

// ToJSON converts a YAML object to JSON. Text that starts with a brace is returned unchanged unless
// it is valid only as YAML, so the result may be invalid JSON. ToJSON returns ErrNotObject for a YAML
// document that is not an object, and the errors of NodeToJSON.
func ToJSON(text []byte) ([]byte, error) {
	if !bytes.HasPrefix(bytes.TrimSpace(text), []byte("{")) {
		return yamlToJSON(text)
	}
	if json.Valid(text) {
		return text, nil
	}
	// YAML in flow style also starts with a brace.
	converted, err := yamlToJSON(text)
	// A *strictjson.Error means that the text parsed as YAML, but holds something that JSON cannot.
	if _, isValidYAML := errors.AsType[*strictjson.Error](err); isValidYAML {
		return nil, err
	}
	if err != nil {
		return text, nil // the text was probably meant as JSON, whose decoder will report the error
	}
	return converted, nil
}

func yamlToJSON(text []byte) ([]byte, error) {
	var document yaml.Node
	in := yaml.NewDecoder(bytes.NewReader(text))
	if err := in.Decode(&document); err != nil && err != io.EOF {
		return nil, fmt.Errorf("invalid JSON or YAML: %w", err)
	}
	// A second document must not be dropped silently, whether it is valid or not.
	errSecondDocument := errors.New("more than one document (separated by ---); put each in its own file")
	var second any
	if err := in.Decode(&second); err != nil && err != io.EOF {
		return nil, errSecondDocument
	}
	if second != nil {
		return nil, errSecondDocument
	}
	if len(document.Content) == 0 || document.Content[0].Kind != yaml.MappingNode {
		return nil, ErrNotObject
	}
	return NodeToJSON(document.Content[0])
}

// NodeToJSON converts a YAML value to JSON. It moves a file's !!binary content to content_base64.
// It returns a *strictjson.Error for what the conversion would lose: binary data anywhere else,
// a repeated key, or a key that is not a string.
func NodeToJSON(n *yaml.Node) ([]byte, error) {
	if err := checkKeys(n, ""); err != nil {
		return nil, err
	}
	var tree any
	if err := n.Decode(&tree); err != nil {
		return nil, fmt.Errorf("invalid JSON or YAML: %w", err)
	}
	if err := encodeBinary(tree, ""); err != nil {
		return nil, err
	}
	text, err := json.Marshal(tree)
	if err != nil {
		return nil, fmt.Errorf("cannot convert YAML to JSON: %w", err)
	}
	return text, nil
}

// checkKeys returns an error for the first repeated key in n. The argument field is the path of n in
// the document. The YAML decoder also rejects repeated keys, but its error lacks their path.
func checkKeys(n *yaml.Node, field string) error {
	seen := map[string]bool{}
	for i, child := range n.Content {
		childField := fmt.Sprintf("%s[%d]", field, i)
		if n.Kind == yaml.MappingNode { // its content alternates between keys and values
			isKey := i%2 == 0
			key := child.Value
			if !isKey {
				key = n.Content[i-1].Value
			}
			childField = strictjson.Join(field, key)
			if isKey && seen[key] {
				return &strictjson.Error{Flaw: strictjson.Repeated, Field: childField, Message: strictjson.RepeatedMessage, Line: child.Line}
			}
			seen[key] = true
		}
		if err := checkKeys(child, childField); err != nil {
			return err
		}
	}
	return nil
}

// encodeBinary prepares the decoded YAML value v for json.Marshal, which would silently replace
// binary data with U+FFFD. It moves the binary content of a file resource to content_base64, and
// returns an error for binary data anywhere else. The argument field is the path of v in the document.
func encodeBinary(v any, field string) error {
	switch v := v.(type) {
	case string:
		if !utf8.ValidString(v) {
			const message = "must be UTF-8 text; !!binary data is allowed only as the content of a file"
			return &strictjson.Error{Flaw: strictjson.NotText, Field: field, Message: message}
		}
	case []any:
		for i, element := range v {
			if err := encodeBinary(element, fmt.Sprintf("%s[%d]", field, i)); err != nil {
				return err
			}
		}
	case map[any]any:
		return &strictjson.Error{Flaw: strictjson.WrongType, Field: field, Message: "must be an object with string keys"}
	case map[string]any:
		content, _ := v["content"].(string)
		// A file resource has a path such as "resources[3].file".
		if strings.HasSuffix(field, "].file") && !IsText(content) && v["content_base64"] == nil {
			v["content_base64"] = base64.StdEncoding.EncodeToString([]byte(content))
			delete(v, "content")
		}
		for _, key := range slices.Sorted(maps.Keys(v)) {
			if err := encodeBinary(key, field); err != nil {
				return err
			}
			if err := encodeBinary(v[key], strictjson.Join(field, key)); err != nil {
				return err
			}
		}
	}
	return nil
}

// JSONToNodes converts a sequence of JSON values to YAML nodes with line numbers. The YAML parser
// cannot do that, because it needs "---" between the values and rejects some JSON escapes.
// JSONToNodes fails only on a syntax error: it accepts repeated fields, and repairs invalid text.
func JSONToNodes(text []byte) (documents []*yaml.Node, err error) {
	in := strictjson.NewReader(text, strictjson.Options{RepairText: true, OnRepeat: func(string) {}})
	for !in.AtEnd() {
		documents = append(documents, readNode(in))
	}
	return documents, in.Err()
}

// readNode reads the next JSON value as a YAML node. The caller must check in.Err for errors.
func readNode(in *strictjson.Reader) *yaml.Node {
	n := &yaml.Node{Kind: yaml.ScalarNode, Line: in.Line()}
	switch in.Peek() {
	case '{':
		n.Kind = yaml.MappingNode
		in.Members(func(name string) error {
			n.Content = append(n.Content, stringNode(name, in.Line()), readNode(in))
			return nil
		})
	case '[':
		n.Kind = yaml.SequenceNode
		in.Elements(func() error {
			n.Content = append(n.Content, readNode(in))
			return nil
		})
	case '"':
		in.Decode(&n.Value)
		return stringNode(n.Value, n.Line)
	default:
		text, _ := in.Value()
		n.Value = string(text)
	}
	return n
}

func stringNode(text string, line int) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: text, Line: line}
}
