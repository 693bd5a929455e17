package manifest

import (
	"bytes"
	"io"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/strictjson"
	"muster.internal/internal/proto/yamlfmt"
)

// splitDocuments returns the documents in text that are not empty. After an error, it
// returns those that came before it.
func splitDocuments(text []byte) (documents []*yaml.Node, err error) {
	if documents, err := yamlfmt.FromJSON(text); err == nil {
		if err := checkText(text); err != nil {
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

// checkText refuses the strings in a sequence of JSON values that FromJSON has repaired.
func checkText(text []byte) error {
	for in := strictjson.NewReader(text, strictjson.Options{OnRepeat: func(string) {}}); !in.AtEnd(); {
		if _, flaws := in.Value(); len(flaws) > 0 {
			return flaws[0]
		}
	}
	return nil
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
