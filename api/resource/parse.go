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
	// MaxBytes is the maximum size of a declaration.
	MaxBytes = 32 << 20
	// MaxResources is the maximum number of resources in a declaration.
	MaxResources = 20_000
	maxConfirm   = time.Hour
)

// Parse decodes and validates a declaration written in JSON or YAML. It rejects unknown
// fields. The error is a *DocumentError.
func Parse(source string, text []byte) (Declaration, error) { return parse(source, text, false) }

// ParseRemote is like Parse, but also refuses what the control plane may not deliver.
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
	if errs = Combine(errs, invalid); len(errs) > 0 {
		return Declaration{}, Locate(source, text, errs)
	}
	return d, nil
}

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

// decodeJSON decodes resources one at a time, so that errors can name their position
// and a large declaration is not in memory twice. If newer is set, it tolerates fields
// and kinds from newer versions of muster. errs lists the fields that were skipped; err means
// that decoding could not continue.
func decodeJSON(text []byte, newer bool) (d Declaration, errs []FieldError, err error) {
	fields := map[string]any{
		"generation": &d.Generation, "confirm": &d.Confirm, "values": &d.Values,
		"checks": &d.Checks, "workloads": &d.Workloads, "clock_checks": &d.ClockChecks,
	}
	if newer { // never valid in a file
		fields["parts"], fields["revocations"], fields["secret_versions"] = &d.Parts, &d.Revocations, &d.SecretVersions
		fields["exclusive"], fields["commands"] = &d.Exclusive, &d.Commands
	}
	in, hasValues := strictjson.NewReader(text, strictjson.Options{}), false
	if in.Peek() != '{' {
		return d, nil, ErrNotObject
	}
	in.Members(func(field string) (err error) {
		switch hasValues = hasValues || field == "values"; {
		case field == "resources":
			errs, err = d.decodeResources(in, newer, errs)
		case fields[field] != nil:
			errs = appendFlaws(errs, "", "", in.Decode(fields[field]))
		case newer:
			in.Value()
		default:
			in.Value()
			errs = appendFlaws(errs, "", "", strictjson.Errors{unknownDeclarationField(field)})
		}
		return err
	})
	switch err := in.Close(); {
	case err != nil:
		return d, nil, err
	case d.Resources != nil:
	case hasValues:
		d.Resources = []Resource{}
	default:
		errs = Combine(errs, []FieldError{{Field: "resources", Message: `is required; to declare none, use "resources":[]`}})
	}
	return d, errs, nil
}

func unknownDeclarationField(name string) *strictjson.Error {
	name = fmt.Sprintf("%.200s", name)
	e := &strictjson.Error{Flaw: strictjson.UnknownField, Field: name, Name: name, Valid: declarationFields}
	e.Message = "unknown field; valid fields are " + strings.Join(declarationFields, ", ")
	if name == string(KindNetwork) {
		e.Message = `unknown field; to use a netplan file, make it an item of resources: "- network: ..."`
	}
	return e
}

// decodeResources adds the errors of individual resources to errs or, if newer is
// set, keeps those resources as unknown.
func (d *Declaration) decodeResources(in *strictjson.Reader, newer bool, errs []FieldError) ([]FieldError, error) {
	d.Resources = []Resource{} // distinguish an empty list from a missing one
	if in.Peek() != '[' {
		in.Value()
		return append(errs, FieldError{Field: "resources", Message: "must be a list"}), nil
	}
	err := in.Elements(func() error {
		i, from := len(d.Resources), in.Offset()
		if i == MaxResources {
			return fmt.Errorf("resources: more than %d entries", MaxResources)
		}
		d.Resources = append(d.Resources, Resource{})
		switch flaws := in.Decode(&d.Resources[i]); {
		case len(flaws) == 0 || in.Err() != nil:
		case !newer:
			errs = appendFlaws(errs, resourcePath(i), d.Resources[i].Ref(), flaws)
		default:
			for _, e := range flaws {
				if e.Flaw != strictjson.UnknownField && e.Flaw != strictjson.WrongType { // no version writes this
					e.Field = strictjson.Join(resourcePath(i), e.Field)
					return e
				}
			}
			d.Resources[i] = newUnknownResource(bytes.Clone(in.Since(from)), i+1, flaws[0])
		}
		return nil
	})
	return errs, err
}

func resourcePath(i int) string { return fmt.Sprintf("resources[%d]", i) }

// errorIn returns an error in a field of resource i, or in all of it if field is empty.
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
