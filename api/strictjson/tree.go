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

// Check is Parse without the result, which can take many times the memory of text.
func (o Options) Check(text []byte) error {
	r := NewReader(text, o)
	r.readTree(false)
	return r.firstError()
}

// readTree checks a value of any shape. Its result is valid only if keep is set.
func (r *Reader) readTree(keep bool) any {
	switch kind := r.Peek(); {
	case len(r.path) == 1 && r.path[0].name == r.options.Unchecked && r.options.Unchecked != "":
		r.skip()
		return map[byte]any{'{': map[string]any{}, '[': []any{}, '"': "", '0': 0.0, 't': true, 'f': false}[kind]
	case kind == '{':
		all := map[string]any{}
		r.members(func(name string) {
			_, seen := all[name]
			r.checkFirst(seen)
			all[name] = r.readTree(keep)
		})
		if keep {
			return all
		}
	case kind == '[':
		all := []any{}
		r.elements(func() {
			if v := r.readTree(keep); keep {
				all = append(all, v)
			}
		})
		return all
	case kind == '"':
		if text := r.readString(); keep {
			return string(text)
		}
	case kind == '0' && keep:
		return r.readNumber()
	default:
		if r.next(); kind == 't' || kind == 'f' {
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
	for r.next(); r.err == nil && r.in.StackDepth() > depth; {
		r.next()
	}
}
