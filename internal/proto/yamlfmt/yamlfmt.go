// Package yamlfmt converts JSON to YAML, and writes API objects as YAML.
package yamlfmt

import (
	"encoding/json"
	"io"
	"regexp"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/strictjson"
)

// Write writes v with the field names and field order of its JSON encoding.
func Write(w io.Writer, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return err
	}
	documents, err := FromJSON(text)
	if err != nil {
		return err
	}
	enc := yaml.NewEncoder(w)
	enc.SetIndent(2)
	if err := enc.Encode(documents[0]); err != nil {
		return err
	}
	return enc.Close()
}

// ambiguousYAML matches strings that the encoder would leave unquoted although some
// parsers misread them: YAML 1.1 booleans and base-60 numbers (which many MAC
// addresses look like), the merge and value keys, and text that starts with white space.
var ambiguousYAML = regexp.MustCompile(`(?i)^(y|n|yes|no|on|off|<<|=|[-+]?[0-9][0-9_]*(:[0-9_.]+)+)$|^\s`)

// FromJSON converts a sequence of JSON values to YAML nodes with line numbers. The YAML parser
// cannot: it needs "---" between them, and rejects some JSON escapes. Only a syntax error fails.
func FromJSON(text []byte) (documents []*yaml.Node, err error) {
	in := strictjson.NewReader(text, strictjson.Options{RepairText: true, OnRepeat: func(string) {}})
	for !in.AtEnd() {
		documents = append(documents, readNode(in))
	}
	return documents, in.Err()
}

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
	n := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: text, Line: line}
	if ambiguousYAML.MatchString(text) {
		n.Style = yaml.DoubleQuotedStyle
	}
	return n
}
