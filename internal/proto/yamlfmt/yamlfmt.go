// Package yamlfmt writes API objects as YAML.
package yamlfmt

import (
	"encoding/json"
	"io"
	"regexp"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/resource"
)

// Write writes v with the field names and field order of its JSON encoding.
func Write(w io.Writer, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return err
	}
	documents, err := resource.JSONToNodes(text)
	if err != nil {
		return err
	}
	quoteAmbiguous(documents[0])
	enc := yaml.NewEncoder(w)
	enc.SetIndent(2)
	if err := enc.Encode(documents[0]); err != nil {
		return err
	}
	return enc.Close()
}

// ambiguousYAML matches strings that the encoder would leave unquoted although some
// parsers misread them: YAML 1.1 booleans and base-60 numbers (which many MAC
// addresses look like), the special keys "<<" and "=", and text that starts with white space.
var ambiguousYAML = regexp.MustCompile(`(?i)^(y|n|yes|no|on|off|<<|=|[-+]?[0-9][0-9_]*(:[0-9_.]+)+)$|^\s`)

// quoteAmbiguous sets the style of the strings in n that need quotes.
func quoteAmbiguous(n *yaml.Node) {
	if n.Tag == "!!str" && ambiguousYAML.MatchString(n.Value) {
		n.Style = yaml.DoubleQuotedStyle
	}
	for _, child := range n.Content {
		quoteAmbiguous(child)
	}
}
