package resource

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
)

const (
	// MaxBytes is the maximum size of a declaration.
	MaxBytes = 32 << 20
	// MaxResources is the maximum number of resources in a declaration.
	MaxResources = 20_000
	maxConfirm   = time.Hour
)

// Parse decodes and validates a declaration written in JSON or YAML. It rejects unknown
// fields. The error lists every problem with its source, resource and field.
func Parse(source string, text []byte) (Declaration, error) {
	d, errs := decode(text)
	if len(errs) == 0 {
		errs = append(d.validate(), d.checkNoInstructions()...)
	}
	for i, err := range errs {
		errs[i] = fmt.Errorf("%s: %w", source, err)
	}
	if len(errs) > 0 {
		return Declaration{}, errors.Join(errs...)
	}
	return d, nil
}

func decode(text []byte) (Declaration, []error) {
	if len(text) > MaxBytes {
		return Declaration{}, []error{fmt.Errorf("declaration is larger than %d MiB", MaxBytes>>20)}
	}
	if len(bytes.TrimSpace(text)) == 0 {
		return Declaration{}, []error{errors.New("input is empty; to declare no resources, use {\"resources\":[]}")}
	}
	text, err := ToJSON(text)
	if err != nil {
		return Declaration{}, []error{err}
	}
	return decodeJSON(text, false)
}

// ToJSON converts a JSON or YAML object to JSON.
func ToJSON(text []byte) ([]byte, error) {
	if !bytes.HasPrefix(bytes.TrimSpace(text), []byte("{")) {
		return yamlToJSON(text)
	}
	if !json.Valid(text) { // YAML in flow style also starts with a brace
		if converted, err := yamlToJSON(text); err == nil || yaml.Unmarshal(text, new(any)) == nil && bytes.Contains(text, []byte("!!binary")) {
			return converted, err
		}
	}
	return text, CheckUnicode(text) // the JSON decoder reports any syntax error
}

func yamlToJSON(text []byte) ([]byte, error) {
	var doc, another any
	d := yaml.NewDecoder(bytes.NewReader(text))
	if err := d.Decode(&doc); err != nil && err != io.EOF {
		return nil, fmt.Errorf("invalid JSON or YAML: %w", err)
	}
	// A second document must not be dropped silently.
	if err := d.Decode(&another); another != nil || err != nil && err != io.EOF {
		return nil, errors.New("more than one document (separated by ---); put each in its own file")
	}
	if _, is := doc.(map[string]any); !is {
		return nil, errors.New(`input must be an object with "resources"`)
	}
	if err := EncodeBinary(doc); err != nil {
		return nil, err
	}
	text, err := json.Marshal(doc)
	if err != nil {
		return nil, fmt.Errorf("cannot convert YAML to JSON: %w", err)
	}
	return text, nil
}

// decodeJSON decodes resources one at a time, so that errors can name their position
// and a large declaration is not in memory twice. If newer is set, it tolerates fields
// and kinds from newer versions of muster.
func decodeJSON(text []byte, newer bool) (d Declaration, errs []error) {
	in := json.NewDecoder(bytes.NewReader(text))
	in.DisallowUnknownFields()
	if _, err := in.Token(); err != nil { // the opening brace
		return d, []error{DescribeJSONError(err, text)}
	}
	seen := map[string]bool{}
	for in.More() {
		t, err := in.Token()
		if err != nil {
			return d, []error{DescribeJSONError(err, text)}
		}
		field, _ := t.(string)
		if seen[field] {
			return d, []error{fmt.Errorf("duplicate field %q", field)}
		}
		seen[field] = true
		switch field {
		case "generation":
			err = in.Decode(&d.Generation)
		case "confirm":
			err = in.Decode(&d.Confirm)
		case "values":
			err = in.Decode(&d.Values)
		case "resources":
			errs, err = decodeResources(in, text, &d, newer)
		case "checks":
			err = in.Decode(&d.Checks)
		case "workloads":
			err = in.Decode(&d.Workloads)
		case "clock_checks":
			err = in.Decode(&d.ClockChecks)
		default:
			switch {
			case !newer && field == string(KindNetwork):
				return d, []error{errors.New(`unknown field "network"; to use a netplan file, make it an item of resources: "- network: ..."`)}
			case !newer:
				return d, []error{fmt.Errorf("unknown field %q; valid fields are generation, confirm, values, resources and checks", field)}
			case field == "parts": // never valid in a file
				err = in.Decode(&d.Parts)
			case field == "revocations": // likewise
				err = in.Decode(&d.Revocations)
			case field == "secret_versions": // likewise
				err = in.Decode(&d.SecretVersions)
			case field == "exclusive": // likewise
				err = in.Decode(&d.Exclusive)
			case field == "commands": // likewise
				err = in.Decode(&d.Commands)
			default:
				err = in.Decode(new(json.RawMessage))
			}
		}
		if err != nil {
			return d, []error{fmt.Errorf("%s: %w", field, DescribeJSONError(err, text))}
		}
	}
	if _, err := in.Token(); err != nil { // the closing brace
		return d, []error{DescribeJSONError(err, text)}
	}
	if _, err := in.Token(); err != io.EOF {
		return d, []error{errors.New("unexpected data after the closing brace")}
	}
	switch {
	case seen["resources"]:
	case seen["values"]:
		d.Resources = []Resource{}
	default:
		errs = append(errs, errors.New(`missing "resources"; to declare none, use "resources":[]`))
	}
	return d, errs
}

// decodeResources returns the errors of individual resources in errs or, if newer is
// set, keeps those resources as unknown. A non-nil err means that decoding cannot
// continue.
func decodeResources(in *json.Decoder, text []byte, d *Declaration, newer bool) (errs []error, err error) {
	if t, err := in.Token(); err != nil {
		return nil, err
	} else if t != json.Delim('[') {
		return nil, errors.New("must be a list")
	}
	d.Resources = []Resource{} // distinguish an empty list from a missing one
	for in.More() {
		if len(d.Resources) == MaxResources {
			return errs, fmt.Errorf("more than %d entries", MaxResources)
		}
		d.Resources = append(d.Resources, Resource{})
		from := in.InputOffset()
		err := in.Decode(&d.Resources[len(d.Resources)-1])
		var syntax *json.SyntaxError
		switch {
		case err == nil:
		case errors.As(err, &syntax) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, io.EOF):
			return errs, err
		case newer:
			d.Resources[len(d.Resources)-1] = newUnknownResource(bytes.TrimLeft(text[from:in.InputOffset()], ", \t\r\n"), len(d.Resources), err)
		default:
			errs = append(errs, fmt.Errorf("%s: %w", d.describePosition(len(d.Resources)-1), simplifyJSONError(err)))
		}
	}
	_, err = in.Token() // the closing bracket
	return errs, err
}

// describePosition identifies resource i in an error message.
func (d *Declaration) describePosition(i int) string {
	if ref := d.Resources[i].Ref(); ref.Key() != "" {
		return fmt.Sprintf("resource %d (%s)", i+1, ref)
	}
	return fmt.Sprintf("resource %d", i+1)
}

// DescribeJSONError rewrites an encoding/json error for operators, with the line number in text if
// it is known.
func DescribeJSONError(err error, text []byte) error {
	at := int64(len(text))
	var syntax *json.SyntaxError
	if errors.As(err, &syntax) {
		at = min(syntax.Offset, at)
	} else if !errors.Is(err, io.ErrUnexpectedEOF) && !errors.Is(err, io.EOF) {
		return simplifyJSONError(err)
	}
	return fmt.Errorf("line %d: %w", 1+bytes.Count(text[:at], []byte("\n")), simplifyJSONError(err))
}

// simplifyJSONError rewrites an encoding/json error so that it starts with the field and does
// not mention Go types.
func simplifyJSONError(err error) error {
	var t *json.UnmarshalTypeError
	switch {
	case errors.As(err, &t):
		what := map[string]string{"string": "a quoted string", "bool": "true or false", "int": "an integer", "int64": "an integer"}[t.Type.String()]
		if what == "" {
			what = map[bool]string{true: "a list", false: "an object"}[strings.HasPrefix(t.Type.String(), "[]")]
		}
		field := strings.TrimPrefix(t.Field, ".") + ": "
		is := map[string]string{"object": "an object", "array": "a list"}[t.Value]
		return fmt.Errorf("%smust be %s, not %s", strings.TrimPrefix(field, ": "), what, cmp.Or(is, "a "+t.Value))
	case errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, io.EOF):
		return errors.New("unexpected end of input")
	}
	return errors.New(strings.TrimPrefix(err.Error(), "json: "))
}
