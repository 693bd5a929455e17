// Package strictjson reads the JSON of operators' files, API requests and hardware reports.
//
// It finds what encoding/json accepts silently: a repeated field, of which the last would win,
// and bytes that are not Unicode text, which would be replaced. Every error names the field,
// and none quotes a value, which may be a secret.
//
// Use Unmarshal to fill in a struct, Options.Parse to get maps and slices, and a Reader to take a
// large document apart piece by piece.
package strictjson

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"
)

// Options change what a Reader accepts. The zero value is strict, and has no limits.
type Options struct {
	MaxDepth  int // of lists and objects inside each other
	MaxValues int // in all, including lists and objects
	MaxBytes  int // of the value that one call of Decode reads

	IgnoreUnknown bool // skip the fields that a struct lacks
	RefuseNUL     bool // in strings and names, as databases do
	RepairText    bool // replace what is not Unicode text with U+FFFD
	UseNumber     bool // make Parse return json.Number instead of float64
	// OnRepeat, if set, gets the path of each repeated field, which is then accepted.
	OnRepeat func(field string)
	// Unchecked names a member of the outermost object whose contents only count toward the limits.
	// Parse returns an empty value of the same type in its place.
	Unchecked string
}

// A Reader reads JSON values from a text. A syntax error, an exceeded limit or an error from a
// callback stops it: its methods then do nothing, and Err and Close return the error.
type Reader struct {
	options Options
	text    []byte
	in      *jsontext.Decoder
	path    path
	err     error  // what stopped the reader
	flaws   Errors // of the value being read

	values      int    // read so far
	end         int    // the offset that Decode must not pass, or 0
	line, lined int    // the line at offset lined
	unquoted    []byte // reused by unquote
}

// maxFlaws bounds the flaws that are reported for one value.
const maxFlaws = 100

// NewReader returns a Reader of text, which it neither copies nor changes.
func NewReader(text []byte, o Options) *Reader {
	// The Reader makes both checks itself, so that it can continue after a flaw.
	in := jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
	return &Reader{options: o, text: text, in: in, line: 1}
}

// Peek returns the first byte of the next value: '{', '[', '"', '0' for any number, 't', 'f' or 'n'.
// It returns something else if no value follows.
func (r *Reader) Peek() byte {
	if r.err != nil {
		return 0
	}
	return byte(r.in.PeekKind())
}

// Line returns the line on which the next value starts, counted from 1.
func (r *Reader) Line() int {
	return r.lineAt(len(r.text) - len(bytes.TrimLeft(r.text[r.Offset():], space+",:")))
}

const space = " \t\r\n"

func (r *Reader) lineAt(offset int) int {
	if offset < r.lined {
		r.line, r.lined = 1, 0
	}
	r.line += bytes.Count(r.text[r.lined:offset], []byte("\n"))
	r.lined = offset
	return r.line
}

// Members reads the object that Peek has announced. It calls read with the name of each member,
// and read must read the member's value. A flaw in a name stops the reader. Members returns Err.
func (r *Reader) Members(read func(name string) error) error {
	seen := map[string]bool{}
	r.flaws = nil
	r.members(func(name string) {
		r.checkFirst(seen[name])
		if r.stop(r.flaws.First()); r.err == nil {
			r.stop(read(name))
		}
		seen[name], r.flaws = true, nil
	})
	return r.err
}

// Elements is like Members, for a list. Errors name fields from the element down, so that the
// caller can identify the element in its own way.
func (r *Reader) Elements(read func() error) error {
	outer := r.path
	r.path = nil
	for r.next(); r.hasElement(); {
		r.stop(read())
	}
	r.path = outer
	r.next()
	return r.err
}

// Value reads the next value, and returns its text and its flaws.
func (r *Reader) Value() ([]byte, Errors) {
	r.flaws = nil
	text := r.checkedText()
	return text, r.flaws
}

// Offset returns the number of bytes read so far.
func (r *Reader) Offset() int { return int(r.in.InputOffset()) }

// Since returns the text of the value that was read since an earlier Offset.
func (r *Reader) Since(offset int) []byte {
	return bytes.TrimLeft(r.text[offset:r.Offset()], space+",:")
}

// AtEnd reports whether the reader has stopped, or only white space remains.
func (r *Reader) AtEnd() bool { return r.err != nil || len(r.rest()) == 0 }

func (r *Reader) rest() []byte { return bytes.TrimLeft(r.text[r.Offset():], space) }

// Err returns the error that stopped the reader, or nil.
func (r *Reader) Err() error { return r.err }

// Close is like Err, but also fails if anything follows the value that was read.
func (r *Reader) Close() error {
	if r.AtEnd() {
		return r.err
	}
	last := map[byte]string{'{': "the closing brace", '[': "the closing bracket"}[bytes.TrimLeft(r.text, space)[0]]
	offset := len(r.text) - len(r.rest())
	message := "unexpected data after " + cmp.Or(last, "the value")
	return &Error{Flaw: TrailingData, Message: message, Offset: offset, Line: r.lineAt(offset)}
}

// firstError closes r. A syntax error comes first, because it may be the cause of other flaws.
func (r *Reader) firstError() error { return cmp.Or(r.Close(), r.flaws.First()) }

// stop keeps the first error that is not nil.
func (r *Reader) stop(err error) {
	if r.err == nil {
		r.err = err
	}
}

// next reads one token. It returns the text of a string, number or literal.
func (r *Reader) next() (token []byte) {
	var err error
	kind := r.Peek()
	switch r.checkLimits(kind); {
	case r.err != nil:
	case kind == '{', kind == '}', kind == '[', kind == ']':
		_, err = r.in.ReadToken()
	default:
		token, err = r.in.ReadValue()
	}
	if err != nil {
		r.stopAtSyntaxError(err)
	}
	return token
}

// checkLimits counts the next token, and stops the reader if it is one too many.
func (r *Reader) checkLimits(kind byte) {
	exceed := func(format string, limit int) {
		r.stop(&Error{Flaw: OverLimit, Field: r.path[:min(len(r.path), 1)].String(), Message: fmt.Sprintf(format, limit)})
	}
	depth := r.in.StackDepth()
	if in, tokens := r.in.StackIndex(depth); kind != '}' && kind != ']' && (in != '{' || tokens%2 == 1) { // not a name
		r.values++
	}
	switch o := &r.options; {
	case o.MaxDepth > 0 && depth >= o.MaxDepth && (kind == '{' || kind == '['):
		exceed("is nested more than %d levels deep", o.MaxDepth)
	case o.MaxValues > 0 && r.values > o.MaxValues:
		exceed("contains more than %d values", o.MaxValues)
	case r.end > 0 && r.Offset() > r.end:
		exceed("has more than %d bytes", o.MaxBytes)
	}
}

func (r *Reader) stopAtSyntaxError(err error) {
	e := &Error{Flaw: Syntax, Field: r.path.String(), Message: "unexpected end of input", Offset: len(r.text)}
	if cause, is := errors.AsType[*jsontext.SyntacticError](err); is && !errors.Is(err, io.ErrUnexpectedEOF) {
		e.Message, e.Offset = cause.Err.Error(), int(cause.ByteOffset)
		// encoding/json says more precisely what it expected.
		other, is := errors.AsType[*json.SyntaxError](json.Unmarshal(r.text, new(struct{})))
		if is && int(other.Offset) >= max(e.Offset, 1) {
			e.Message, e.Offset = other.Error(), int(other.Offset)-1
		}
	}
	e.Line, r.err = r.lineAt(e.Offset), e
}

// hasElement reports whether the open list or object continues.
func (r *Reader) hasElement() bool {
	kind := r.Peek()
	return r.err == nil && kind != '}' && kind != ']'
}

// members reads an object. While read reads a member's value, the path leads to it.
func (r *Reader) members(read func(name string)) {
	for r.next(); r.hasElement(); {
		token := r.next()
		if r.err != nil {
			return
		}
		text, problem := r.unquote(token)
		name := string(text)
		r.path = append(r.path, step{name: name})
		r.checkText(problem)
		read(name)
		r.path = r.path[:len(r.path)-1]
	}
	r.next()
}

// elements is like members, for a list.
func (r *Reader) elements(read func()) {
	r.next()
	for i := 0; r.hasElement(); i++ {
		r.path = append(r.path, step{index: i, isIndex: true})
		read()
		r.path = r.path[:len(r.path)-1]
	}
	r.next()
}

// readString reads a string. The result is valid until the next one is read.
func (r *Reader) readString() []byte {
	token := r.next()
	if r.err != nil {
		return nil
	}
	text, problem := r.unquote(token)
	r.checkText(problem)
	return text
}

// unquote returns the text of a string token, with U+FFFD for what is not Unicode, and what is wrong with it.
func (r *Reader) unquote(token []byte) (text []byte, problem string) {
	text = token[1 : len(token)-1]
	isUTF8 := utf8.Valid(text)
	if isUTF8 && bytes.IndexByte(text, '\\') < 0 {
		return text, ""
	}
	var err error
	switch r.unquoted, err = jsontext.AppendUnquote(r.unquoted[:0], token); {
	case r.options.RepairText:
	case !isUTF8:
		problem = "must be UTF-8"
	case err != nil:
		problem = `contains a \u escape that is half of a surrogate pair`
	case r.options.RefuseNUL && bytes.IndexByte(r.unquoted, 0) >= 0:
		problem = "may not contain NUL"
	}
	return r.unquoted, problem
}

func (r *Reader) checkText(problem string) {
	if problem == "" {
		return
	}
	if r.path.lastName() == "content" {
		problem += "; use content_base64 for a binary file"
	}
	r.report(NotText, problem)
}

// checkFirst reports the current member if its object has had it before.
func (r *Reader) checkFirst(seen bool) {
	switch {
	case !seen:
	case r.options.OnRepeat != nil:
		r.options.OnRepeat(r.path.String())
	default:
		r.report(Repeated, RepeatedMessage)
	}
}

// report records a flaw of the current value.
func (r *Reader) report(flaw Flaw, message string) {
	if len(r.flaws) < maxFlaws {
		r.flaws = append(r.flaws, &Error{Flaw: flaw, Field: r.path.String(), Name: r.path.lastName(), Message: message})
	}
}

// checkedText reads a value of any shape, and returns its text.
func (r *Reader) checkedText() []byte {
	from := r.Offset()
	r.readTree(false)
	return r.Since(from)
}
