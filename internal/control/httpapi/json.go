package httpapi

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
)

// huma keeps only an error's text and reports its location as "body". fieldMarker
// embeds the field name in the text, so that it can be recovered.
const fieldMarker = "\x1f"

func markedError(field, format string, args ...any) error {
	return errors.New(fieldMarker + field + fieldMarker + fmt.Sprintf(format, args...))
}

func splitMark(s string) (field, msg string, ok bool) {
	parts := strings.SplitN(s, fieldMarker, 3)
	if len(parts) != 3 || parts[0] != "" {
		return "", "", false
	}
	return parts[1], parts[2], true
}

// unmarshalStrict decodes JSON and rejects input that encoding/json accepts: NUL in a
// string (which databases reject), duplicate keys (which parsers resolve differently)
// and invalid UTF-8. huma calls it twice per request; the first call, into an any, uses
// strictParser.
//
// A machine's description of its hardware is exempt, because one odd value must not keep
// the machine out. Package inventory turns such values into warnings.
func unmarshalStrict(data []byte, v any) (err error) {
	switch v := v.(type) {
	case *any:
		p := strictParser{data: data}
		if parsed, err := p.parseDocument(); err != errNotJSON {
			*v = parsed
			return err
		}
	case *api.Hardware:
		v.Warnings, err = inventory.DecodeReport(data, "", v)
		return err
	case *api.RefreshRequest:
		v.Warnings, err = inventory.DecodeReport(data, "", v)
		return err
	case *api.Survey:
		warnings, err := inventory.DecodeReport(data, "", v)
		v.Warnings = append(v.Warnings, warnings...)
		return err
	case *api.RegisterRequest, *api.EnrollRequest, *api.Announcement: // the first call checked all but the sysinfo
		data = inventory.EscapeControls(data)
	default:
		if !utf8.Valid(data) {
			return errors.New("must be UTF-8")
		}
		switch v := v.(type) {
		case *ownedRequest:
			return v.decode(data)
		case *resource.Report:
			if len(data) > hugeBody { // growing the list would allocate five times its size
				v.Lines = make([]resource.Line, 0, min(bytes.Count(data, []byte(`"ref"`)), maxValues))
			}
		}
	}
	if err := json.Unmarshal(data, v); err != nil {
		return describeDecodeError(err)
	}
	return nil
}

func describeDecodeError(err error) error {
	var wrongType *json.UnmarshalTypeError
	if errors.As(err, &wrongType) && wrongType.Field != "" {
		return markedError(wrongType.Field, "cannot be a %s", strings.SplitN(wrongType.Value, " ", 2)[0])
	}
	var syntax *json.SyntaxError
	if errors.As(err, &syntax) {
		return fmt.Errorf("is not valid JSON: %w (at byte %d)", err, syntax.Offset)
	}
	return errors.New("cannot be decoded") // the decoder's message may contain a value
}

// A parserLevel is an object or array that encloses the current value.
type parserLevel struct {
	object bool
	name   string // current key
	index  int    // current index
}

// A strictParser parses JSON in one pass and reports the path of each rejected value.
// It leaves syntax errors for encoding/json to describe.
type strictParser struct {
	data   []byte
	offset int
	stack  []parserLevel
	values int
}

var errNotJSON = errors.New("not JSON")

func (p *strictParser) parseDocument() (any, error) {
	v, err := p.parseValue()
	if p.peek(); err == nil && p.offset < len(p.data) {
		return nil, errNotJSON
	}
	return v, err
}

// peek skips whitespace and returns the next byte. It returns 0 at the end of input or
// at a NUL, neither of which starts a value.
func (p *strictParser) peek() byte {
	for ; p.offset < len(p.data); p.offset++ {
		switch c := p.data[p.offset]; c {
		case ' ', '\t', '\r', '\n':
		default:
			return c
		}
	}
	return 0
}

// consume skips the next byte if it is c, and reports whether it was.
func (p *strictParser) consume(c byte) bool {
	if p.peek() != c {
		return false
	}
	p.offset++
	return true
}

// inSysinfo reports whether the parser is inside a machine's sysinfo. The API does not
// validate sysinfo against a schema, so its values are not retained.
func (p *strictParser) inSysinfo() bool { return len(p.stack) > 0 && p.stack[0].name == "sysinfo" }

func (p *strictParser) parseValue() (any, error) {
	c := p.peek()
	if c == 0 {
		return nil, errNotJSON
	}
	if p.values++; p.values > maxValues {
		return nil, markedError(fieldPath(p.stack[:min(len(p.stack), 1)]), "contains more than %d values", maxValues)
	}
	switch c {
	case '{', '[':
		if len(p.stack) >= maxDepth {
			return nil, markedError(fieldPath(p.stack[:1]), "is nested more than %d levels deep", maxDepth)
		}
		p.offset++
		p.stack = append(p.stack, parserLevel{object: c == '{'})
		defer func() { p.stack = p.stack[:len(p.stack)-1] }()
		if c == '{' {
			return p.parseObject()
		}
		return p.parseArray()
	case '"':
		from := p.offset
		s, err := p.parseString()
		if err == nil && strings.ContainsRune(s, 0) && !p.inSysinfo() {
			err = markedError(fieldPath(p.stack), "may not contain NUL")
		}
		// One odd string in a hardware report must not keep a machine out.
		if err == nil && strings.ContainsRune(s, utf8.RuneError) && !p.inSysinfo() {
			if e := resource.CheckUnicode(p.data[from:p.offset]); e != nil {
				err = markedError(fieldPath(p.stack), "%v", e)
			}
		}
		return s, err
	}
	return p.parseLiteral()
}

func (p *strictParser) parseObject() (any, error) {
	all := map[string]any{}
	if p.consume('}') {
		return all, nil
	}
	for {
		if p.peek() != '"' {
			return nil, errNotJSON
		}
		top := len(p.stack) - 1
		p.stack[top].name = ""
		name, err := p.parseString()
		if err != nil {
			return nil, err
		}
		p.stack[top].name = name
		if strings.ContainsRune(name, 0) && !p.inSysinfo() {
			return nil, markedError(strings.ReplaceAll(fieldPath(p.stack), "\x00", `\0`), "may not contain NUL")
		}
		if _, twice := all[name]; twice {
			return nil, markedError(fieldPath(p.stack), "appears more than once")
		}
		if !p.consume(':') {
			return nil, errNotJSON
		}
		v, err := p.parseValue()
		if err != nil {
			return nil, err
		}
		if top == 0 || !p.inSysinfo() {
			all[name] = v
		}
		if p.consume('}') {
			return all, nil
		}
		if !p.consume(',') {
			return nil, errNotJSON
		}
	}
}

func (p *strictParser) parseArray() (any, error) {
	all := []any{}
	if p.consume(']') {
		return all, nil
	}
	for {
		v, err := p.parseValue()
		if err != nil {
			return nil, err
		}
		if !p.inSysinfo() {
			all = append(all, v)
		}
		p.stack[len(p.stack)-1].index++
		if p.consume(']') {
			return all, nil
		}
		if !p.consume(',') {
			return nil, errNotJSON
		}
	}
}

// parseString parses a string, leaving escapes to encoding/json.
func (p *strictParser) parseString() (s string, err error) {
	from, plain := p.offset, true
	for p.offset++; p.offset < len(p.data); p.offset++ {
		switch c := p.data[p.offset]; {
		case c == '\\':
			plain = false
			p.offset++
		case c < ' ' && !p.inSysinfo():
			return "", errNotJSON
		case c == '"':
			p.offset++
			switch whole := p.data[from:p.offset]; {
			case !p.inSysinfo() && !utf8.Valid(whole):
				err = markedError(strings.TrimSuffix(fieldPath(p.stack), "."), "must be UTF-8")
			case p.inSysinfo() && len(p.stack) > 1 && len(whole) > largeBody: // it would not be retained
			case plain || p.inSysinfo(): // the second call finds bad escapes in a sysinfo
				s = string(whole[1 : len(whole)-1])
			case json.Unmarshal(whole, &s) != nil:
				err = errNotJSON
			}
			return s, err
		}
	}
	return "", errNotJSON
}

// parseLiteral parses a number, true, false or null.
func (p *strictParser) parseLiteral() (v any, err error) {
	from := p.offset
	for p.offset < len(p.data) && !strings.ContainsRune(" \t\r\n,:]}", rune(p.data[p.offset])) {
		p.offset++
	}
	if literal := p.data[from:p.offset]; json.Unmarshal(literal, &v) != nil && !(p.inSysinfo() && json.Valid(literal)) {
		return nil, errNotJSON
	}
	return v, nil
}

// fieldPath returns the path of the current value, such as allow[1].mac_prefix.
func fieldPath(in []parserLevel) string {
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
