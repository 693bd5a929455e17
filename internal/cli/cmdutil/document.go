package cmdutil

import (
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
)

// A Document is a file with a module or a declaration.
type Document struct {
	Name string
	Text []byte
	// Prefix is the path of the module or declaration, if Text is the output of a command.
	Prefix string
}

// Unwrap returns inner, which is at the given path in d, and makes Locate look there.
func (d *Document) Unwrap(prefix string, inner json.RawMessage) ([]byte, error) {
	converted, err := resource.ToJSON(d.Text)
	if err == nil {
		err = strictjson.Options{}.Check(converted)
	}
	if err != nil {
		return nil, d.Locate(&resource.DocumentError{Errors: []resource.FieldError{resource.ReadError(err)}})
	}
	d.Prefix = prefix
	return inner, nil
}

// Locate adds the file and the line to each invalid field in err, which may come from parsing the
// document or from the control plane. It returns other errors unchanged.
func (d Document) Locate(err error) error {
	errs := api.DocumentErrors(err)
	if len(errs) == 0 || d.Name == "" {
		return err
	}
	for i := 0; d.Prefix != "" && i < len(errs); i++ {
		errs[i].Field, errs[i].Line = strictjson.Join(d.Prefix, errs[i].Field), 0
	}
	return InvalidInput(d.Name, api.ErrorsInFile(d.Name, resource.Locate(d.Name, d.Text, errs).Errors))
}

// InvalidInput returns the problem that lists the errors in what, such as a file.
func InvalidInput(what string, errs []api.FieldError) *api.Problem {
	count := api.Count(len(errs), "error")
	if len(errs) >= resource.MaxErrors {
		count = fmt.Sprintf("at least %d errors", resource.MaxErrors)
	}
	p := api.Problemf(api.CodeInvalid, "nothing was changed: %s has %s", what, count)
	p.Errors = errs[:min(len(errs), resource.MaxErrors)]
	return p
}
