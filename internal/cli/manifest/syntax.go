package manifest

import (
	"bytes"
	"io"

	"go.yaml.in/yaml/v3"

	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
)

// splitDocuments returns the documents in text that are not empty. After an error, it
// returns those that came before it.
func splitDocuments(text []byte) (documents []*yaml.Node, err error) {
	if documents, err := resource.JSONToNodes(text); err == nil {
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

// checkText refuses the strings in a sequence of JSON values that JSONToNodes has repaired.
func checkText(text []byte) error {
	for in := strictjson.NewReader(text, strictjson.Options{OnRepeat: func(string) {}}); !in.AtEnd(); {
		if _, flaws := in.Value(); len(flaws) > 0 {
			return flaws[0]
		}
	}
	return nil
}
