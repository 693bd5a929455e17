package resource

import (
	"bytes"
	"errors"
	"fmt"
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

// decodeJSON decodes resources one at a time, so that errors can name their position
// and a large declaration is not in memory twice. If newer is set, it tolerates fields
// and kinds from newer versions of muster.
func decodeJSON(text []byte, newer bool) (d Declaration, errs []error) {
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
		return d, []error{ErrNotObject}
	}
	in.Members(func(field string) (err error) {
		switch hasValues = hasValues || field == "values"; {
		case field == "resources":
			errs, err = d.decodeResources(in, newer)
		case fields[field] != nil:
			err = in.Decode(fields[field]).First()
		case newer:
			in.Value()
		case field == string(KindNetwork):
			err = errors.New(`unknown field "network"; to use a netplan file, make it an item of resources: "- network: ..."`)
		default:
			err = fmt.Errorf("unknown field %q; valid fields are generation, confirm, values, resources and checks", field)
		}
		return err
	})
	switch err := in.Close(); {
	case err != nil:
		return d, []error{err}
	case d.Resources != nil:
	case hasValues:
		d.Resources = []Resource{}
	default:
		errs = append(errs, errors.New(`missing "resources"; to declare none, use "resources":[]`))
	}
	return d, errs
}

// decodeResources returns the errors of individual resources in errs or, if newer is
// set, keeps those resources as unknown. A non-nil err means that decoding cannot
// continue.
func (d *Declaration) decodeResources(in *strictjson.Reader, newer bool) (errs []error, err error) {
	if in.Peek() != '[' {
		in.Value() // reports a syntax error instead
		return nil, errors.New("resources: must be a list")
	}
	d.Resources = []Resource{} // distinguish an empty list from a missing one
	err = in.Elements(func() error {
		i, from := len(d.Resources), in.Offset()
		if i == MaxResources {
			return fmt.Errorf("resources: more than %d entries", MaxResources)
		}
		d.Resources = append(d.Resources, Resource{})
		switch flaws := in.Decode(&d.Resources[i]); {
		case len(flaws) == 0 || in.Err() != nil:
		case !newer:
			errs = append(errs, fmt.Errorf("%s: %w", d.describePosition(i), flaws[0]))
		default:
			for _, e := range flaws {
				if e.Flaw != strictjson.UnknownField && e.Flaw != strictjson.WrongType { // no version writes this
					e.Field = strictjson.Join(fmt.Sprintf("resources[%d]", i), e.Field)
					return e
				}
			}
			d.Resources[i] = newUnknownResource(bytes.Clone(in.Since(from)), i+1, flaws[0])
		}
		return nil
	})
	return errs, err
}

// describePosition identifies resource i in an error message.
func (d *Declaration) describePosition(i int) string {
	if ref := d.Resources[i].Ref(); ref.Key() != "" {
		return fmt.Sprintf("resource %d (%s)", i+1, ref)
	}
	return fmt.Sprintf("resource %d", i+1)
}
