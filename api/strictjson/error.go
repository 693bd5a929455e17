package strictjson

import (
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// A Flaw is a type of Error.
type Flaw int

// The first three flaws stop a Reader. It continues after the others.
const (
	Syntax       Flaw = iota + 1
	TrailingData      // something follows the value
	OverLimit         // see Options
	Repeated          // an object has a field twice
	NotText           // a string or a name is not Unicode text
	UnknownField
	WrongType // includes a number that is out of range
)

// An Error is one flaw in a JSON text.
type Error struct {
	Flaw Flaw
	// Field is a path such as "allow[1].mac_prefix", cut after about 200 bytes. It is empty for
	// the whole value. Name is its last part, unless that is an index.
	Field, Name string
	// Message completes a sentence that starts with the field, as in "appears more than once".
	Message string
	// Offset, in bytes, and Line locate a Syntax or TrailingData error. Otherwise they may be 0.
	Offset, Line int
	// Valid lists the fields that could stand in place of an UnknownField, or those of the object that
	// a value of the WrongType should be. It must not be changed.
	Valid []string
	// Found is the JSON type of a value of the WrongType, such as "object" or "array", if it is known.
	Found string
	// In is the struct that lacks an UnknownField.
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

type step struct {
	name    string
	index   int
	isIndex bool
}

// maxField bounds a formatted path, so that long names cannot make a text with many flaws quadratic.
const maxField = 200

func (p path) String() (field string) {
	for i := 0; i < len(p) && len(field) < maxField; i++ {
		if p[i].isIndex {
			field += "[" + strconv.Itoa(p[i].index) + "]"
		} else {
			field += "." + p[:i+1].lastName()
		}
	}
	return strings.TrimPrefix(field, ".")
}

func (p path) lastName() string {
	if len(p) == 0 {
		return ""
	}
	name := p[len(p)-1].name
	return strings.ToValidUTF8(name[:min(len(name), maxField)], "")
}
