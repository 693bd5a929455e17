package strictjson

import (
	"encoding/json"
	"strconv"
)

// Parse returns the value of text as encoding/json would store it in an any. The error is an *Error.
func (o Options) Parse(text []byte) (any, error) {
	r := NewReader(text, o)
	v := r.readTree(true)
	return v, r.firstError()
}

// Check returns the same error as Parse, but does not build the value, which can take many times
// the memory of text.
func (o Options) Check(text []byte) error {
	r := NewReader(text, o)
	r.readTree(false)
	return r.firstError()
}

// readTree reads a value of any type, and adds its non-fatal errors to r.flaws. If the argument is
// true, it returns the value as json.Unmarshal would decode it into an interface value. Otherwise the
// result is meaningless.
func (r *Reader) readTree(keep bool) any {
	switch kind := r.Peek(); {
	case len(r.path) == 1 && r.path[0].name == r.options.Unchecked && r.options.Unchecked != "":
		// This is the top-level member that Options.Unchecked names. Return a stand-in of the same type.
		r.skip()
		placeholders := map[byte]any{'{': map[string]any{}, '[': []any{}, '"': "", '0': 0.0, 't': true, 'f': false}
		return placeholders[kind]
	case kind == '{':
		all := map[string]any{}
		r.members(func(name string) {
			_, seen := all[name]
			r.checkRepeat(seen)
			all[name] = r.readTree(keep)
		})
		if keep {
			return all
		}
	case kind == '[':
		all := []any{}
		r.elements(func() {
			v := r.readTree(keep)
			if keep {
				all = append(all, v)
			}
		})
		return all
	case kind == '"':
		text := r.readString()
		if keep {
			return string(text)
		}
	case kind == '0' && keep:
		return r.readNumber()
	default:
		r.next()
		if kind == 't' || kind == 'f' {
			return kind == 't'
		}
	}
	return nil
}

func (r *Reader) readNumber() any {
	token := string(r.next())
	if r.options.UseNumber {
		return json.Number(token)
	}
	n, err := strconv.ParseFloat(token, 64)
	if err != nil {
		r.report(WrongType, "is out of range")
	}
	return n
}

// skip reads a value, and checks only its syntax and the limits.
func (r *Reader) skip() {
	depth := r.in.StackDepth()
	r.next()
	for r.err == nil && r.in.StackDepth() > depth { // a list or object is still open
		r.next()
	}
}
