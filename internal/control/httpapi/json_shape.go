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
	growth  int // the most bytes that decoding and encoding its strings again can add
	depth   int
	members [ratelimit.MaxDepth + 1]int32 // of the open list or object at each depth
	counted bool                          // the current member has been counted
	inText  bool
	escaped bool

	// The current key of the outermost object, for errors.
	inList, inKey bool
	key           [32]byte
	keyLength     int
}

// scan measures the next part. It returns a problem as soon as a limit is exceeded.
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
			s.depth, s.counted = max(0, s.depth-1), true
			continue
		case !s.counted:
			s.counted, s.inKey = true, s.depth == 1 && !s.inList && c == '"'
			if s.inKey {
				s.keyLength = 0
			}
			if s.values++; s.values > limit {
				return api.Invalid(s.field(), "contains more than %d values", limit)
			}
			if s.members[s.depth]++; s.members[s.depth] > ratelimit.MaxValues {
				return api.Invalid(s.field(), "contains a list or object with more than %d values", ratelimit.MaxValues)
			}
		}
		if s.inText = c == '"'; c != '[' && c != '{' {
			continue
		}
		if s.depth == ratelimit.MaxDepth {
			return api.Invalid(s.field(), "is nested more than %d levels deep", ratelimit.MaxDepth)
		}
		if c == '{' {
			s.objects++
		}
		if s.depth++; s.depth == 1 {
			s.inList = c == '['
		}
		s.members[s.depth], s.counted = 0, false
	}
	return nil
}

func (s *shapeScanner) scanText(c byte) {
	if c == '"' && !s.escaped {
		s.inText, s.inKey = false, false
	}
	switch {
	case c < ' ', c == '<', c == '>', c == '&':
		s.growth += len(`\u0000`) - 1
	case c >= utf8.RuneSelf: // if it is invalid, it becomes U+FFFD
		s.growth += len("\ufffd") - 1
	}
	s.escaped = c == '\\' && !s.escaped
	if s.inKey && s.keyLength < len(s.key) {
		s.key[s.keyLength] = c
		s.keyLength++
	}
}

func (s *shapeScanner) field() string {
	return cmp.Or(strings.ToValidUTF8(string(s.key[:s.keyLength]), ""), "body")
}
