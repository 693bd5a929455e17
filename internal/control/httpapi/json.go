package httpapi

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"
)

// huma keeps only an error's text and reports its location as "body". fieldMarker
// embeds the field name in the text, so that it can be recovered.
const mark = "\x1f"

func marked(field, format string, args ...any) error {
	return errors.New(mark + field + mark + fmt.Sprintf(format, args...))
}

func splitMark(s string) (field, msg string, ok bool) {
	parts := strings.SplitN(s, mark, 3)
	if len(parts) != 3 || parts[0] != "" {
		return "", "", false
	}
	return parts[1], parts[2], true
}

// Limits on the structure of a body. Decoded JSON can take a hundred times its size in
// memory.
const (
	maxValues = 50_000
	maxDepth  = 64
)

// unmarshalStrict decodes JSON and rejects input that encoding/json accepts: NUL in a
// string (which databases reject), duplicate keys (which parsers resolve differently)
// and invalid UTF-8. huma calls it twice per request; the first call, into an any, uses
// strictParser.
func unmarshalStrict(data []byte, v any) error {
	if !utf8.Valid(data) {
		return errors.New("must be UTF-8")
	}
	if into, first := v.(*any); first {
		p := parser{data: data}
		parsed, err := p.document()
		if err != errNotJSON {
			*into = parsed
			return err
		}
	}
	if err := json.Unmarshal(data, v); err != nil {
		return explain(err)
	}
	return nil
}

func explain(err error) error {
	var wrongType *json.UnmarshalTypeError
	if errors.As(err, &wrongType) && wrongType.Field != "" {
		return marked(wrongType.Field, "cannot be a %s", strings.SplitN(wrongType.Value, " ", 2)[0])
	}
	var syntax *json.SyntaxError
	if errors.As(err, &syntax) {
		return fmt.Errorf("is not valid JSON: %w (at byte %d)", err, syntax.Offset)
	}
	return errors.New("cannot be decoded") // the decoder's message may contain a value
}

// A parserLevel is an object or array that encloses the current value.
type level struct {
	object bool
	name   string // current key
	index  int    // current index
}

// A strictParser parses JSON in one pass and reports the path of each rejected value.
// It leaves syntax errors for encoding/json to describe.
type parser struct {
	data   []byte
	at     int
	in     []level
	values int
}

var errNotJSON = errors.New("not JSON")

func (p *parser) document() (any, error) {
	v, err := p.value()
	if p.next(); err == nil && p.at < len(p.data) {
		return nil, errNotJSON
	}
	return v, err
}

// peek skips whitespace and returns the next byte. It returns 0 at the end of input or
// at a NUL, neither of which starts a value.
func (p *parser) next() byte {
	for ; p.at < len(p.data); p.at++ {
		switch c := p.data[p.at]; c {
		case ' ', '\t', '\r', '\n':
		default:
			return c
		}
	}
	return 0
}

// consume skips the next byte if it is c, and reports whether it was.
func (p *parser) takes(c byte) bool {
	if p.next() != c {
		return false
	}
	p.at++
	return true
}

// inSysinfo reports whether the parser is inside a machine's sysinfo. The API does not
// validate sysinfo against a schema, so its values are not retained.
func (p *parser) opaque() bool { return len(p.in) > 0 && p.in[0].name == "sysinfo" }

func (p *parser) value() (any, error) {
	c := p.next()
	if c == 0 {
		return nil, errNotJSON
	}
	if p.values++; p.values > maxValues {
		return nil, marked(place(p.in[:min(len(p.in), 1)]), "contains more than %d values", maxValues)
	}
	switch c {
	case '{', '[':
		if len(p.in) >= maxDepth {
			return nil, marked(place(p.in[:1]), "is nested more than %d levels deep", maxDepth)
		}
		p.at++
		p.in = append(p.in, level{object: c == '{'})
		defer func() { p.in = p.in[:len(p.in)-1] }()
		if c == '{' {
			return p.object()
		}
		return p.array()
	case '"':
		s, err := p.text()
		if err == nil && strings.ContainsRune(s, 0) {
			err = marked(place(p.in), "may not contain NUL")
		}
		return s, err
	}
	return p.literal()
}

func (p *parser) object() (any, error) {
	all := map[string]any{}
	if p.takes('}') {
		return all, nil
	}
	for {
		if p.next() != '"' {
			return nil, errNotJSON
		}
		name, err := p.text()
		if err != nil {
			return nil, err
		}
		top := len(p.in) - 1
		p.in[top].name = name
		if strings.ContainsRune(name, 0) {
			return nil, marked(strings.ReplaceAll(place(p.in), "\x00", `\0`), "may not contain NUL")
		}
		if _, twice := all[name]; twice {
			return nil, marked(place(p.in), "appears more than once")
		}
		if !p.takes(':') {
			return nil, errNotJSON
		}
		v, err := p.value()
		if err != nil {
			return nil, err
		}
		if top == 0 || !p.opaque() {
			all[name] = v
		}
		if p.takes('}') {
			return all, nil
		}
		if !p.takes(',') {
			return nil, errNotJSON
		}
	}
}

func (p *parser) array() (any, error) {
	all := []any{}
	if p.takes(']') {
		return all, nil
	}
	for {
		v, err := p.value()
		if err != nil {
			return nil, err
		}
		if !p.opaque() {
			all = append(all, v)
		}
		p.in[len(p.in)-1].index++
		if p.takes(']') {
			return all, nil
		}
		if !p.takes(',') {
			return nil, errNotJSON
		}
	}
}

// parseString parses a string, leaving escapes to encoding/json.
func (p *parser) text() (s string, err error) {
	from, plain := p.at, true
	for p.at++; p.at < len(p.data); p.at++ {
		switch c := p.data[p.at]; {
		case c == '\\':
			plain = false
			p.at++
		case c < ' ':
			return "", errNotJSON
		case c == '"':
			p.at++
			if whole := p.data[from:p.at]; plain {
				s = string(whole[1 : len(whole)-1])
			} else if json.Unmarshal(whole, &s) != nil {
				err = errNotJSON
			}
			return s, err
		}
	}
	return "", errNotJSON
}

// parseLiteral parses a number, true, false or null.
func (p *parser) literal() (v any, err error) {
	from := p.at
	for p.at < len(p.data) && !strings.ContainsRune(" \t\r\n,:]}", rune(p.data[p.at])) {
		p.at++
	}
	if json.Unmarshal(p.data[from:p.at], &v) != nil {
		return nil, errNotJSON
	}
	return v, nil
}

// fieldPath returns the path of the current value, such as allow[1].mac_prefix.
func place(in []level) string {
	var b strings.Builder
	for _, l := range in {
		switch {
		case !l.object:
			fmt.Fprintf(&b, "[%d]", l.index)
		case b.Len() > 0:
			b.WriteString("." + l.name)
		default:
			b.WriteString(l.name)
		}
	}
	if b.Len() == 0 {
		return "body"
	}
	return b.String()
}
