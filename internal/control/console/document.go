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
		lines = append(lines, fmt.Sprintf("Line %d: %s", max(e.Line, 1), strings.TrimPrefix(e.Field+": "+e.Message, ": ")))
	}
	return strings.Join(lines, "\n")
}

// locateErrors moves the control plane's errors in a document to the field that has its text.
// It returns other errors unchanged.
func (d *dialog) locateErrors(name string, err error) error {
	i := slices.IndexFunc(d.Fields, func(f *field) bool { return f.Name == name })
	if i < 0 || len(api.DocumentErrors(err)) == 0 {
		return err
	}
	return api.Invalid(name, "%s", describeDocumentErrors(d.Fields[i].Value, err))
}

// ErrorLines returns the lines of f.Error, of which a document has one for each error.
func (f *field) ErrorLines() []string {
	return strings.FieldsFunc(f.Error, func(r rune) bool { return r == '\n' })
}
