package resource

import (
	"encoding/json"
	"fmt"
	"reflect"
)

// ValidateForDelivery validates d as an agent would on delivery, including its size. If there are
// several errors, the result describes the first and counts the others.
func (d *Declaration) ValidateForDelivery() error { return d.validateForDelivery(MaxBytes) }

func (d *Declaration) validateForDelivery(limit int) error {
	errs := append(d.validate(), d.checkRemote()...)
	if err := d.checkSize(limit); err != nil {
		errs = append(errs, FieldError{Message: err.Error()})
	}
	switch len(errs) {
	case 0:
		return nil
	case 1:
		return errs[0]
	}
	return fmt.Errorf("%w (and %d more)", errs[0], len(errs)-1)
}

// checkSize returns an error if the JSON form of d exceeds limit bytes. It encodes d
// only if a cheap upper bound reaches the limit.
func (d *Declaration) checkSize(limit int) error {
	if maxEncodedSize(reflect.ValueOf(d)) < limit {
		return nil
	}
	text, err := json.Marshal(d)
	if err != nil {
		return err
	}
	if len(text) > limit {
		return fmt.Errorf("declaration is larger than %d MiB", limit>>20)
	}
	return nil
}

// maxEncodedSize returns an upper bound on the size of v in JSON.
func maxEncodedSize(v reflect.Value) int {
	const escaped = 6 // worst-case JSON bytes per input byte
	n := 48           // room for a field's name, a number, and punctuation
	switch v.Kind() {
	case reflect.String:
		n += escaped * v.Len()
	case reflect.Pointer:
		if !v.IsNil() {
			return maxEncodedSize(v.Elem())
		}
	case reflect.Slice:
		for i := range v.Len() {
			n += maxEncodedSize(v.Index(i))
		}
	case reflect.Map:
		for entry := v.MapRange(); entry.Next(); {
			n += maxEncodedSize(entry.Key()) + maxEncodedSize(entry.Value())
		}
	case reflect.Struct:
		for i := range v.NumField() {
			n += maxEncodedSize(v.Field(i))
		}
	}
	return n
}
