package cmdutil

import (
	"encoding/json"
	"fmt"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
	"muster.internal/internal/cli/moduledir"
)

// A Document is a file with a module or a declaration.
type Document struct {
	Name string
	Text []byte
	// Prefix is the JSON path of the module or declaration within Text. It is set if Text is the saved
	// output of a command, which wraps the module or declaration in another object.
	Prefix string

	expansion *moduledir.Expansion // set for a module with variables, whose fields can come from several files
}

// Unwrap records that the module or declaration is nested in d, at the JSON path given by prefix, so
// that Locate can find the lines of its fields. The argument inner is the nested JSON, which the caller
// has extracted; Unwrap returns it unchanged. Unwrap fails if d as a whole is not strict JSON or YAML.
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
	if d.expansion != nil {
		return InvalidInput(d.Name, d.expansion.Locate(errs...))
	}
	if d.Prefix != "" {
		for i := range errs {
			errs[i].Field = strictjson.Join(d.Prefix, errs[i].Field)
			errs[i].Line = 0 // It was a line of the inner document, not of the file.
		}
	}
	return InvalidInput(d.Name, api.ErrorsInFile(d.Name, resource.Locate(d.Name, d.Text, errs).Errors))
}

// InvalidInput returns a CodeInvalid problem that lists errs, up to resource.MaxErrors. source names
// the input that has the errors, such as a file.
func InvalidInput(source string, errs []api.FieldError) *api.Problem {
	count := api.Count(len(errs), "error")
	if len(errs) >= resource.MaxErrors {
		count = fmt.Sprintf("at least %d errors", resource.MaxErrors)
	}
	p := api.Problemf(api.CodeInvalid, "nothing was changed: %s has %s", source, count)
	p.Errors = errs[:min(len(errs), resource.MaxErrors)]
	return p
}
