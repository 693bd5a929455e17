package controlplane_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"mime"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/santhosh-tekuri/jsonschema/v6"

	"muster.internal/api"
)

// An apiDocument is the part of the OpenAPI document that the fuzzer uses.
type apiDocument struct {
	Paths      map[string]map[string]*apiOperation
	Components struct{ Schemas map[string]*apiSchema }

	operations []*apiOperation // sorted by path
	// errorStatuses are those in the API reference. The document has only "default" for them.
	errorStatuses []int

	mu       sync.Mutex
	compiler *jsonschema.Compiler
}

type apiOperation struct {
	method, path string
	ID           string       `json:"operationId"`
	Actions      []api.Action `json:"x-muster-actions"`
	Security     []any
	Parameters   []apiParameter
	RequestBody  apiContent
	Responses    map[string]apiContent
}

type apiParameter struct {
	Name, In, Description string
	Required              bool
	Schema                *apiSchema
}

type apiContent struct {
	Content map[string]struct{ Schema *apiSchema }
}

type apiSchema struct {
	Ref                  string `json:"$ref"`
	Type                 any    // a name, or a list of them
	Format               string
	ContentEncoding      string
	Enum                 []any
	OneOf                []*apiSchema
	Items                *apiSchema
	Required             []string
	Properties           map[string]*apiSchema
	AdditionalProperties json.RawMessage
}

func (s *apiSchema) kind() string {
	if list, ok := s.Type.([]any); ok {
		return list[0].(string)
	}
	name, _ := s.Type.(string)
	return name
}

// property returns the schema of a property or of a map's value.
func (s *apiSchema) property(name string) *apiSchema {
	value := new(apiSchema)
	_ = json.Unmarshal(s.AdditionalProperties, value) // anything but a schema leaves it empty
	return cmp.Or(s.Properties[name], value)
}

func (d *apiDocument) resolve(s *apiSchema) *apiSchema {
	if s != nil && s.Ref != "" {
		return d.Components.Schemas[strings.TrimPrefix(s.Ref, "#/components/schemas/")]
	}
	return cmp.Or(s, &apiSchema{})
}

const documentURL = "file:///openapi.json"

func parseAPIDocument(text []byte) (*apiDocument, error) {
	d := &apiDocument{compiler: jsonschema.NewCompiler()}
	if err := json.Unmarshal(text, d); err != nil {
		return nil, err
	}
	for _, path := range slices.Sorted(maps.Keys(d.Paths)) {
		for _, method := range slices.Sorted(maps.Keys(d.Paths[path])) {
			op := d.Paths[path][method]
			op.method, op.path = strings.ToUpper(method), path
			d.operations = append(d.operations, op)
		}
	}
	reference, err := os.ReadFile("../../../docs/reference/api.md")
	if err != nil {
		return nil, err
	}
	for _, row := range regexp.MustCompile(`(?m)^\| ([45]\d\d(?:, \d+)*) \|`).FindAllSubmatch(reference, -1) {
		for status := range strings.SplitSeq(string(row[1]), ", ") {
			n, _ := strconv.Atoi(status)
			d.errorStatuses = append(d.errorStatuses, n)
		}
	}
	whole, err := jsonschema.UnmarshalJSON(bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	d.compiler.AssertFormat()
	return d, d.compiler.AddResource(documentURL, whole)
}

// checkResponse returns an error unless the document describes the response.
func (d *apiDocument) checkResponse(op *apiOperation, r *http.Response, body []byte) error {
	status := strconv.Itoa(r.StatusCode)
	if r.StatusCode == http.StatusInternalServerError {
		return errors.New("internal error")
	}
	if _, listed := op.Responses[status]; !listed {
		if status = "default"; !slices.Contains(d.errorStatuses, r.StatusCode) {
			return fmt.Errorf("undocumented status %d", r.StatusCode)
		}
	}
	content := op.Responses[status].Content
	if op.method == http.MethodHead || len(content) == 0 && len(body) == 0 {
		return nil
	}
	mediaType, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if _, listed := content[mediaType]; !listed {
		return fmt.Errorf("undocumented content type %q with status %d", mediaType, r.StatusCode)
	}
	if mediaType != "application/json" && mediaType != "application/problem+json" {
		return nil
	}
	pointer := documentURL + "#"
	for _, step := range []string{"paths", op.path, strings.ToLower(op.method), "responses", status, "content", mediaType, "schema"} {
		pointer += "/" + url.PathEscape(strings.ReplaceAll(step, "/", "~1"))
	}
	d.mu.Lock()
	schema, err := d.compiler.Compile(pointer) // it caches the result
	d.mu.Unlock()
	if err != nil {
		return err
	}
	value, err := jsonschema.UnmarshalJSON(bytes.NewReader(body))
	if err != nil {
		return fmt.Errorf("the body is not JSON: %w", err)
	}
	return schema.Validate(value)
}
