package resource

import (
	"bytes"
	"encoding/json"
	"strconv"
	"strings"
	"time"
	"unicode/utf16"
	"unicode/utf8"
)

// A cursor reads JSON of the form that nearly all of it has, a good deal faster
// than the library, which knows all forms and says what is wrong. At whatever it
// does not know, and so at every mistake, it is bad: then nothing of what it read
// counts, and the library reads all of it anew.
type cursor struct {
	text []byte
	at   int
	bad  bool
}

// object reads one; field is told each name, and reads the value.
func (c *cursor) object(field func(name []byte)) {
	if !c.next('{') {
		c.bad = true
		return
	}
	for first := true; !c.bad; first = false {
		if c.next('}') {
			return
		}
		if !first && !c.next(',') || !c.next('"') {
			break
		}
		from := c.at
		for c.at < len(c.text) && isNameChar(c.text[c.at]) {
			c.at++
		}
		name := c.text[from:c.at]
		if !c.here('"') || !c.next(':') {
			break
		}
		field(name)
	}
	c.bad = true
}

// ended tells whether all was read, and nothing but white space follows.
func (c *cursor) ended() bool { return !c.next(0) && !c.bad && c.at == len(c.text) }

func isNameChar(c byte) bool {
	return c >= 'a' && c <= 'z' || c >= '0' && c <= '9' || c == '_' || c == '.'
}

// list reads one; each reads the next element.
func (c *cursor) list(each func()) {
	if !c.next('[') {
		c.bad = true
		return
	}
	for first := true; !c.bad; first = false {
		if c.next(']') {
			return
		}
		if !first && !c.next(',') {
			break
		}
		each()
	}
	c.bad = true
}

// next passes over white space and, if it comes then, over that character.
func (c *cursor) next(char byte) bool {
	for c.at < len(c.text) {
		switch c.text[c.at] {
		case char:
			c.at++
			return true
		case ' ', '\n', '\r', '\t':
			c.at++
		default:
			return false
		}
	}
	return false
}

// here passes over that character, if it is next.
func (c *cursor) here(char byte) bool {
	is := c.at < len(c.text) && c.text[c.at] == char
	if is {
		c.at++
	}
	return is
}

func (c *cursor) string() string {
	if !c.next('"') {
		c.bad = true
		return ""
	}
	from := c.run()
	if c.here('"') {
		return string(c.text[from : c.at-1])
	}
	var b strings.Builder
	b.Grow(c.length(from))
	for {
		b.Write(c.text[from:c.at])
		if c.here('"') {
			return b.String()
		}
		if c.bad || !c.here('\\') || c.at == len(c.text) {
			c.bad = true
			return ""
		}
		c.escape(&b)
		from = c.run()
	}
}

// run passes over characters that stand for themselves, and says where they began.
func (c *cursor) run() (from int) {
	from = c.at
	all := byte(0)
	for c.at < len(c.text) && c.text[c.at] != '"' && c.text[c.at] != '\\' && c.text[c.at] >= ' ' {
		all |= c.text[c.at]
		c.at++
	}
	if all >= utf8.RuneSelf && !utf8.Valid(c.text[from:c.at]) {
		c.bad = true
	}
	return from
}

// length is how long the string that began there is at most.
func (c *cursor) length(from int) int {
	for at := c.at; at < len(c.text); at++ {
		switch c.text[at] {
		case '"':
			return at - from
		case '\\':
			at++
		}
	}
	return 0
}

// escape reads what follows a backslash.
func (c *cursor) escape(b *strings.Builder) {
	char := c.text[c.at]
	c.at++
	switch char {
	case '"', '\\', '/':
		b.WriteByte(char)
	case 'b':
		b.WriteByte('\b')
	case 'f':
		b.WriteByte('\f')
	case 'n':
		b.WriteByte('\n')
	case 'r':
		b.WriteByte('\r')
	case 't':
		b.WriteByte('\t')
	case 'u':
		digits := c.text[c.at:min(c.at+4, len(c.text))]
		n, err := strconv.ParseUint(string(digits), 16, 16)
		if c.at += len(digits); err != nil || len(digits) < 4 || utf16.IsSurrogate(rune(n)) {
			c.bad = true
		}
		b.WriteRune(rune(n))
	default:
		c.bad = true
	}
}

// value leaves a value to the library.
func (c *cursor) value(v any) {
	in := json.NewDecoder(bytes.NewReader(c.text[c.at:]))
	in.DisallowUnknownFields()
	if err := in.Decode(v); err != nil {
		c.bad = true
	}
	c.at += int(in.InputOffset())
}

func (c *cursor) truth() bool {
	if c.next('t') {
		c.bad = c.bad || !c.word("rue")
		return true
	}
	c.bad = c.bad || !c.next('f') || !c.word("alse")
	return false
}

func (c *cursor) word(rest string) bool {
	is := bytes.HasPrefix(c.text[c.at:], []byte(rest))
	if is {
		c.at += len(rest)
	}
	return is
}

func (c *cursor) number() (n int64) {
	if c.next('0') {
		return 0
	}
	for first := true; c.at < len(c.text); first = false {
		digit := c.text[c.at]
		if digit < '0' || digit > '9' {
			c.bad = c.bad || first
			return n
		}
		if n = 10*n + int64(digit-'0'); n > 1e17 {
			c.bad = true
		}
		c.at++
	}
	c.bad = true
	return 0
}

func (c *cursor) time() (t time.Time) {
	text := c.string()
	if err := t.UnmarshalText([]byte(text)); err != nil || !bytes.HasSuffix(c.text[:c.at], []byte(`"`+text+`"`)) {
		c.bad = true // or a character is escaped, which the library does not take
	}
	return t
}
