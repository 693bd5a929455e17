package httpapi

import (
	"cmp"
	"strings"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// A jsonShape is the size of a JSON document.
type jsonShape struct{ bytes, values int }

// A shapeScanner measures JSON that arrives in parts, without allocating. It does not check
// the syntax; the decoder rejects invalid JSON before it builds any value.
type shapeScanner struct {
	jsonShape
	objects int
	// growth is the largest number of bytes by which the document can grow if its strings are decoded and encoded again.
	growth int
	depth  int
	// members counts the members of the list or object that is open at each depth.
	members [ratelimit.MaxDepth + 1]int32
	counted bool // the current list element or object member is already included in values and members
	inText  bool // the scanner is inside a string
	escaped bool // the previous byte was a backslash that begins an escape

	// The remaining fields track the current key of the outermost object, so that errors can name it.
	inList    bool // the outermost value is a list, and so has no keys
	inKey     bool
	key       [32]byte // the beginning of the key
	keyLength int
}

// scan measures the next part of the document. It returns a problem as soon as the document's total
// number of values exceeds the given limit, one list or object has too many values, or the nesting is
// too deep.
func (s *shapeScanner) scan(data []byte, limit int) *api.Problem {
	s.bytes += len(data)
	for _, c := range data {
		switch {
		case s.inText:
			s.scanText(c)
			continue
		case c == ' ', c == '\t', c == '\r', c == '\n':
			continue
		case c == ',':
			s.counted = false
			continue
		case c == ']', c == '}':
			s.depth = max(0, s.depth-1)
			s.counted = true
			continue
		case !s.counted:
			// c is the first byte of a new member.
			s.counted = true
			s.inKey = s.depth == 1 && !s.inList && c == '"'
			if s.inKey {
				s.keyLength = 0
			}
			s.values++
			if s.values > limit {
				return api.Invalid(s.field(), "contains more than %d values", limit)
			}
			s.members[s.depth]++
			if s.members[s.depth] > ratelimit.MaxValues {
				return api.Invalid(s.field(), "contains a list or object with more than %d values", ratelimit.MaxValues)
			}
		}
		s.inText = c == '"'
		if c != '[' && c != '{' {
			continue
		}

		// c opens a list or an object.
		if s.depth == ratelimit.MaxDepth {
			return api.Invalid(s.field(), "is nested more than %d levels deep", ratelimit.MaxDepth)
		}
		if c == '{' {
			s.objects++
		}
		s.depth++
		if s.depth == 1 {
			s.inList = c == '['
		}
		s.members[s.depth] = 0
		s.counted = false
	}
	return nil
}

// scanText measures one byte inside a string, which may be the closing quote.
func (s *shapeScanner) scanText(c byte) {
	if c == '"' && !s.escaped {
		s.inText, s.inKey = false, false
	}
	switch {
	case c < ' ', c == '<', c == '>', c == '&': // encoding/json escapes these
		s.growth += len(`\u0000`) - 1
	case c >= utf8.RuneSelf: // a byte that is not valid UTF-8 is replaced with U+FFFD
		s.growth += len("\ufffd") - 1
	}
	s.escaped = c == '\\' && !s.escaped
	if s.inKey && s.keyLength < len(s.key) {
		s.key[s.keyLength] = c
		s.keyLength++
	}
}

// field returns the name by which an error refers to the current position: the current key of the
// outermost object, or else "body".
func (s *shapeScanner) field() string {
	return cmp.Or(strings.ToValidUTF8(string(s.key[:s.keyLength]), ""), "body")
}
