package console

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// describeDocumentErrors returns a line for each error that err lists in the text of a module or
// a declaration, as in "Line 7: place.spread: ...".
func describeDocumentErrors(text string, err error) string {
	var lines []string
	for _, e := range resource.Locate("", []byte(text), api.DocumentErrors(err)).Errors {
		message := strings.TrimPrefix(e.Field+": "+e.Message, ": ") // e.Field may be empty
		lines = append(lines, fmt.Sprintf("Line %d: %s", max(e.Line, 1), message))
	}
	return strings.Join(lines, "\n")
}

// locateErrors turns the API's errors about a document into one error, with line numbers, for the
// dialog's field that holds the document. name is that field's name. Other errors are returned unchanged.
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
