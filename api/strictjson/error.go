package strictjson

import (
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// A Flaw classifies an Error.
type Flaw int

// Syntax, TrailingData and OverLimit stop a Reader. The Reader continues after the other flaws.
const (
	Syntax       Flaw = iota + 1
	TrailingData      // something follows the value
	OverLimit         // the text exceeds a limit in Options
	Repeated          // an object has a field twice
	NotText           // a string or a name is not Unicode text
	UnknownField
	WrongType // includes a number that is out of range
)

// An Error is one flaw in a JSON text.
type Error struct {
	Flaw Flaw
	// Field is a path such as "allow[1].mac_prefix", cut after about 200 bytes. It is empty for
	// the whole value. Name is the last element of that path, or "" if the last element is an index.
	Field, Name string
	// Message completes a sentence that starts with the field, as in "appears more than once".
	Message string
	// Offset, in bytes, and Line locate a Syntax or TrailingData error. Otherwise they may be 0.
	Offset, Line int
	// Valid lists the valid field names of an object. It is set for UnknownField, and for WrongType if
	// an object was expected. The slice is shared, and must not be changed.
	Valid []string
	// Found is, for a WrongType error, the JSON type of the offending value, such as "object" or
	// "array". It may be empty.
	Found string
	// In is the struct type that lacks the field of an UnknownField error.
	In reflect.Type
}

// RepeatedMessage is the Message of a Repeated error.
const RepeatedMessage = "appears more than once"

// Error returns the line or the field, followed by the message.
func (e *Error) Error() string {
	field, message := e.Field, e.Message
	switch e.Flaw {
	case Syntax:
		field = fmt.Sprintf("line %d", e.Line)
	case UnknownField:
		field = strings.TrimSuffix(strings.TrimSuffix(field, e.Name), ".")
		message = fmt.Sprintf("unknown field %q", e.Name)
	}
	if field == "" {
		return message
	}
	return field + ": " + message
}

// Errors lists the flaws of a value, in the order of the text.
type Errors []*Error

// First returns the first flaw, or nil.
func (all Errors) First() error {
	if len(all) == 0 {
		return nil
	}
	return all[0]
}

// Join returns the path of a field below parent. Either may be empty.
func Join(parent, field string) string {
	if parent == "" || field == "" || field[0] == '[' {
		return parent + field
	}
	return parent + "." + field
}

// A path leads from the outermost value to the current one.
type path []step

// A step selects a member of an object by its name, or an element of a list by its index.
type step struct {
	name    string
	index   int
	isIndex bool
}

// maxField bounds the length of a formatted path, in bytes. Every error contains its path, so long
// names could otherwise make the errors of a text far larger than the text.
const maxField = 200

func (p path) String() (field string) {
	for _, s := range p {
		if len(field) >= maxField {
			break
		}
		if s.isIndex {
			field += "[" + strconv.Itoa(s.index) + "]"
		} else {
			field += "." + s.shortName()
		}
	}
	return strings.TrimPrefix(field, ".")
}

// lastName returns the short name of the last step, or "" if that is an index or p is empty.
func (p path) lastName() string {
	if len(p) == 0 {
		return ""
	}
	return p[len(p)-1].shortName()
}

// shortName returns the name, cut to at most maxField bytes of valid UTF-8.
func (s step) shortName() string {
	return strings.ToValidUTF8(s.name[:min(len(s.name), maxField)], "")
}
