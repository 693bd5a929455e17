package resource

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"time"

	"muster.internal/api/strictjson"
)

const (
	// MaxBytes is the maximum size of a declaration's text.
	MaxBytes = 32 << 20
	// MaxResources is the maximum number of resources in a declaration.
	MaxResources = 20_000
	// maxConfirm is the longest duration that Declaration.Confirm may specify.
	maxConfirm = time.Hour
)

// Parse decodes and validates a declaration written in JSON or YAML. It rejects unknown
// fields. source names the text in errors, and is usually a file name. The error is a
// *DocumentError.
func Parse(source string, text []byte) (Declaration, error) { return parse(source, text, false) }

// ParseRemote is like Parse, but also rejects the resources that the control plane may not deliver:
// actions, and files whose content comes from a local path (File.Source).
func ParseRemote(source string, text []byte) (Declaration, error) {
	return parse(source, text, true)
}

func parse(source string, text []byte, remote bool) (Declaration, error) {
	d, errs, err := decode(text)
	if err != nil {
		return Declaration{}, Locate(source, text, []FieldError{ReadError(err)})
	}
	invalid := append(d.validate(), d.checkNoInstructions()...)
	if remote {
		invalid = append(invalid, d.checkRemote()...)
	}
	errs = Combine(errs, invalid)
	if len(errs) == 0 && !remote { // ParseRemote also sees stored declarations, so musterd checks new ones itself
		errs = d.CheckCycles()
	}
	if len(errs) > 0 {
		return Declaration{}, Locate(source, text, errs)
	}
	return d, nil
}

// decode decodes a declaration that a person wrote in JSON or YAML. Its results are as for decodeJSON.
func decode(text []byte) (d Declaration, errs []FieldError, err error) {
	if len(text) > MaxBytes {
		return d, nil, fmt.Errorf("declaration is larger than %d MiB", MaxBytes>>20)
	}
	if len(bytes.TrimSpace(text)) == 0 {
		return d, nil, errors.New(`input is empty; to declare no resources, use {"resources":[]}`)
	}
	if text, err = ToJSON(text); err != nil {
		return d, nil, err
	}
	return decodeJSON(text, false)
}

// declarationFields are the fields of a declaration that operators write.
var declarationFields = []string{"checks", "confirm", "generation", "resources", "values"}

// decodeJSON decodes a declaration. It decodes the resources one at a time, so that errors can name
// their position and a large declaration is not in memory twice.
//
// fromProgram means that another muster program wrote the text. That program may be newer, so
// unknown fields and kinds are then tolerated.
//
// errs lists the fields that were skipped. err means that decoding could not continue.
func decodeJSON(text []byte, fromProgram bool) (d Declaration, errs []FieldError, err error) {
	fields := map[string]any{
		"generation":   &d.Generation,
		"confirm":      &d.Confirm,
		"values":       &d.Values,
		"checks":       &d.Checks,
		"workloads":    &d.Workloads,
		"clock_checks": &d.ClockChecks,
	}
	if fromProgram { // only the control plane sets these fields, so they are invalid in a file
		fields["parts"] = &d.Parts
		fields["depends_on"] = &d.DependsOn
		fields["access_versions"] = &d.AccessVersions
		fields["stateful"] = &d.Stateful
		fields["revocations"] = &d.Revocations
		fields["secret_versions"] = &d.SecretVersions
		fields["exclusive"] = &d.Exclusive
		fields["unasked"] = &d.Unasked
		fields["commands"] = &d.Commands
	}
	in := strictjson.NewReader(text, strictjson.Options{})
	if in.Peek() != '{' {
		return d, nil, ErrNotObject
	}
	hasValues := false
	in.Members(func(field string) (err error) {
		hasValues = hasValues || field == "values"
		switch {
		case field == "resources":
			errs, err = d.decodeResources(in, fromProgram, errs)
		case fields[field] != nil:
			errs = appendFlaws(errs, "", "", in.Decode(fields[field]))
		case fromProgram:
			in.Value() // skip the unknown field
		default:
			in.Value() // skip the unknown field's value
			errs = appendFlaws(errs, "", "", strictjson.Errors{unknownDeclarationField(field)})
		}
		return err
	})
	if err := in.Close(); err != nil {
		return d, nil, err
	}
	switch {
	case d.Resources != nil:
	case hasValues: // a declaration may consist of values alone
		d.Resources = []Resource{}
	default:
		errs = Combine(errs, []FieldError{{Field: "resources", Message: `is required; to declare none, use "resources":[]`}})
	}
	return d, errs, nil
}

// unknownDeclarationField returns the error for an unknown field at the top level of a declaration.
func unknownDeclarationField(name string) *strictjson.Error {
	name = fmt.Sprintf("%.200s", name)
	e := &strictjson.Error{Flaw: strictjson.UnknownField, Field: name, Name: name, Valid: declarationFields}
	e.Message = "unknown field; valid fields are " + strings.Join(declarationFields, ", ")
	if name == string(KindNetwork) {
		e.Message = `unknown field; to use a netplan file, make it an item of resources: "- network: ..."`
	}
	return e
}

// decodeResources reads the list of resources into d, and returns errs with the errors of individual
// resources appended. If fromProgram is set, the text may come from a newer version of muster, and
// a resource with an unknown field or a value of another type becomes an UnknownResource instead.
func (d *Declaration) decodeResources(in *strictjson.Reader, fromProgram bool, errs []FieldError) ([]FieldError, error) {
	d.Resources = []Resource{} // distinguish an empty list from a missing one
	if in.Peek() != '[' {
		in.Value() // skip the value
		return append(errs, FieldError{Field: "resources", Message: "must be a list"}), nil
	}
	err := in.Elements(func() error {
		i, start := len(d.Resources), in.Offset()
		if i == MaxResources {
			return fmt.Errorf("resources: more than %d entries", MaxResources)
		}
		d.Resources = append(d.Resources, Resource{})
		flaws := in.Decode(&d.Resources[i])
		switch {
		case len(flaws) == 0:
		case in.Err() != nil: // the reader has stopped, and Elements returns its error
		case !fromProgram:
			errs = appendFlaws(errs, resourcePath(i), d.Resources[i].Ref(), flaws)
		default:
			for _, e := range flaws {
				// A newer version of muster may add a field or change a field's type. Any other error,
				// such as a repeated field, means that the text is malformed.
				if e.Flaw != strictjson.UnknownField && e.Flaw != strictjson.WrongType {
					e.Field = strictjson.Join(resourcePath(i), e.Field)
					return e
				}
			}
			d.Resources[i] = newUnknownResource(bytes.Clone(in.Since(start)), i+1, flaws[0])
		}
		return nil
	})
	return errs, err
}

func resourcePath(i int) string { return fmt.Sprintf("resources[%d]", i) }

// errorIn returns an error about a field of resource i, or about the whole resource if field is "".
func (d *Declaration) errorIn(i int, field, message string) FieldError {
	return FieldError{Field: strictjson.Join(resourcePath(i), field), Message: message, Ref: d.Resources[i].Ref()}
}

// joinErrors is errors.Join for field errors.
func joinErrors(errs []FieldError) error {
	var all []error
	for _, e := range errs {
		all = append(all, e)
	}
	return errors.Join(all...)
}
