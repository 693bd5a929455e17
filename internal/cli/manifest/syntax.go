package manifest

import (
	"bytes"
	"io"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
)

// splitDocuments parses text as a sequence of JSON values or else as a YAML stream, and returns the
// documents that are not empty. With a YAML syntax error, it also returns the documents before the error.
func splitDocuments(text []byte) (documents []*yaml.Node, err error) {
	if documents, err := resource.JSONToNodes(text); err == nil {
		if err := checkText(text); err != nil {
			return nil, err
		}
		return documents, nil
	}
	in := yaml.NewDecoder(bytes.NewReader(text))
	for {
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

// checkText returns an error if a sequence of JSON values has a malformed string, such as one with invalid
// UTF-8. resource.JSONToNodes silently repairs such strings.
func checkText(text []byte) error {
	// Repeated keys are ignored here, because resource.NodeToJSON reports them later.
	in := strictjson.NewReader(text, strictjson.Options{OnRepeat: func(string) {}})
	for !in.AtEnd() {
		if _, flaws := in.Value(); len(flaws) > 0 {
			return flaws[0]
		}
	}
	return nil
}
