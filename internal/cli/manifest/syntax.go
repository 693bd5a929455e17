package manifest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/resource"
)

// splitDocuments returns the documents in text that are not empty. After an error, it
// returns those that came before it.
func splitDocuments(text []byte) (documents []*yaml.Node, err error) {
	if documents, err := splitJSON(text); err == nil {
		if err := resource.CheckUnicode(text); err != nil {
			return nil, err
		}
		return documents, nil
	}
	for in := yaml.NewDecoder(bytes.NewReader(text)); ; {
		var document yaml.Node
		if err := in.Decode(&document); err == io.EOF {
			return documents, nil
		} else if err != nil {
			return documents, err
		}
		if root := document.Content[0]; root.Tag != "!!null" {
			documents = append(documents, root)
		}
	}
}

// splitJSON parses a sequence of JSON values. The YAML parser cannot: it needs "---"
// between them, and rejects some JSON escapes.
func splitJSON(text []byte) (documents []*yaml.Node, err error) {
	for in := json.NewDecoder(bytes.NewReader(text)); ; { // validate first, which also limits the depth
		if err := in.Decode(new(json.RawMessage)); err == io.EOF {
			break
		} else if err != nil {
			return nil, err
		}
	}
	p := jsonParser{in: json.NewDecoder(bytes.NewReader(text)), text: text, line: 1}
	for p.in.UseNumber(); p.in.More(); {
		documents = append(documents, p.parseValue())
	}
	return documents, nil
}

// A jsonParser converts valid JSON to YAML nodes with line numbers.
type jsonParser struct {
	in     *json.Decoder
	text   []byte
	offset int64 // the position that line refers to
	line   int
}

func (p *jsonParser) nextToken() json.Token {
	token, _ := p.in.Token() // the text is valid
	p.line += bytes.Count(p.text[p.offset:p.in.InputOffset()], []byte("\n"))
	p.offset = p.in.InputOffset()
	return token
}

func (p *jsonParser) parseValue() *yaml.Node {
	token := p.nextToken()
	n := &yaml.Node{Kind: yaml.ScalarNode, Line: p.line, Value: fmt.Sprint(token)}
	switch token := token.(type) {
	case nil:
		n.Value = "null"
	case string:
		n.Tag, n.Style = "!!str", yaml.DoubleQuotedStyle
	case json.Delim:
		n.Kind, n.Value = yaml.SequenceNode, ""
		if token == '{' {
			n.Kind = yaml.MappingNode
		}
		for p.in.More() {
			n.Content = append(n.Content, p.parseValue())
		}
		p.nextToken() // the closing bracket
	}
	return n
}

// lineOf returns the line of the field at a path such as "resources[2].file.mode", or
// of its nearest ancestor that is present.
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
				if rest, ok := strings.CutPrefix(path, n.Content[i].Value); ok && (rest == "" || rest[0] == '.' || rest[0] == '[') {
					next, line, path = n.Content[i+1], n.Content[i].Line, rest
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
