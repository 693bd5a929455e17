package console

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// describeDocumentErrors formats the API's validation errors in err, one per line, as in
// "Line 7: place.spread: ...". The line numbers refer to text, which is the submitted module or declaration.
func describeDocumentErrors(text string, err error) string {
	var lines []string
	for _, e := range resource.Locate("", []byte(text), api.DocumentErrors(err)).Errors {
		message := strings.TrimPrefix(e.Field+": "+e.Message, ": ") // e.Field may be empty
		lines = append(lines, fmt.Sprintf("Line %d: %s", max(e.Line, 1), message))
	}
	return strings.Join(lines, "\n")
}

// locateErrors turns the API's validation errors about a module or declaration into one error with line
// numbers. The error is for the dialog's field with the given name, in which the operator typed the
// document. Any other kind of error is returned unchanged.
func (d *dialog) locateErrors(name string, err error) error {
	i := slices.IndexFunc(d.Fields, func(f *field) bool { return f.Name == name })
	if i < 0 || len(api.DocumentErrors(err)) == 0 {
		return err
	}
	return api.Invalid(name, "%s", describeDocumentErrors(d.Fields[i].Value, err))
}

// ErrorLines splits f.Error into lines. A field that holds a document has a line for each error in it.
func (f *field) ErrorLines() []string {
	return strings.FieldsFunc(f.Error, func(r rune) bool { return r == '\n' })
}
