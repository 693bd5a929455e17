package store

import (
	"errors"
	"fmt"
	"strings"

	"muster.internal/api"
)

// FieldErrors collects the errors in the objects of an api.Configuration, so that all
// of them can be reported at once.
type FieldErrors []api.FieldError

// Addf records an error in the field at path.
func (e *FieldErrors) Addf(path, format string, args ...any) {
	*e = append(*e, api.FieldError{Field: path, Message: fmt.Sprintf(format, args...)})
}

// Collect handles an error about the object at the given path. If err says that the object is invalid,
// conflicts or refers to something missing, Collect adds it to e and returns nil. It returns any other
// error unchanged.
func (e *FieldErrors) Collect(path string, err error) error {
	var p *api.Problem
	if !errors.As(err, &p) {
		return err
	}
	if p.Code != api.CodeInvalid && p.Code != api.CodeConflict && p.Code != api.CodeNotFound {
		return err
	}
	if len(p.Errors) == 0 {
		e.Addf(path, "%s", p.Detail)
	}
	for _, f := range p.Errors {
		e.Addf(strings.TrimSuffix(path+"."+f.Field, "."), "%s", f.Message)
	}
	return nil
}
