package amqp

import (
	"encoding/binary"
	"math"
)

// A coder encodes or decodes the fields of a method, so that one description serves
// both directions. It accepts exactly one encoding of each value, so a decoded value
// re-encodes to the same bytes.
type coder struct {
	b       []byte // remaining input when decoding; output when encoding
	writing bool
	err     *Error
}

// fail records a syntax error, unless an earlier error is recorded, and discards the input or output.
func (c *coder) fail(reason string) {
	if c.err == nil {
		c.err = errorf(SyntaxError, "%s", reason)
	}
	c.b = nil
}

// readBytes returns the next n bytes, or nil if the input is too short.
func (c *coder) readBytes(n int) []byte {
	if c.err != nil {
		c.b = nil
		return nil
	}
	if n < 0 || len(c.b) < n {
		c.fail("field extends past the end of the frame")
		return nil
	}
	v := c.b[:n]
	c.b = c.b[n:]
	return v
}

// octet encodes or decodes an 8-bit field: it appends *v when encoding, and sets *v when decoding. The
// methods for the other field types work the same way, and are also named after the types in the AMQP
// specification.
func (c *coder) octet(v *uint8) {
	if c.writing {
		c.b = append(c.b, *v)
	} else if b := c.readBytes(1); b != nil {
		*v = b[0]
	}
}

// short encodes or decodes a 16-bit field.
func (c *coder) short(v *uint16) {
	if c.writing {
		c.b = binary.BigEndian.AppendUint16(c.b, *v)
	} else if b := c.readBytes(2); b != nil {
		*v = binary.BigEndian.Uint16(b)
	}
}

// long encodes or decodes a 32-bit field.
func (c *coder) long(v *uint32) {
	if c.writing {
		c.b = binary.BigEndian.AppendUint32(c.b, *v)
	} else if b := c.readBytes(4); b != nil {
		*v = binary.BigEndian.Uint32(b)
	}
}

// longlong encodes or decodes a 64-bit field.
func (c *coder) longlong(v *uint64) {
	if c.writing {
		c.b = binary.BigEndian.AppendUint64(c.b, *v)
	} else if b := c.readBytes(8); b != nil {
		*v = binary.BigEndian.Uint64(b)
	}
}

// shortstr encodes or decodes a string with an 8-bit length. Encoding truncates to 255 bytes, so callers must
// validate names first.
func (c *coder) shortstr(v *string) {
	if c.writing {
		s := *v
		if len(s) > 255 {
			s = s[:255]
		}
		c.b = append(append(c.b, byte(len(s))), s...)
		return
	}
	var n uint8
	c.octet(&n)
	*v = string(c.readBytes(int(n)))
}

// longstr encodes or decodes a string with a 32-bit length.
func (c *coder) longstr(v *string) {
	n := uint32(len(*v))
	c.long(&n)
	if c.writing {
		c.b = append(c.b, *v...)
		return
	}
	if uint64(n) > uint64(len(c.b)) {
		c.fail("string extends past the end of the frame")
		return
	}
	*v = string(c.readBytes(int(n)))
}

// bits packs up to eight flags into an octet, starting at the lowest bit (section
// 4.2.5.2). Undefined bits must be zero.
func (c *coder) bits(flags ...*bool) {
	// The same steps serve both directions: when decoding, c.octet overwrites the packed value.
	var o uint8
	for i, f := range flags {
		if *f {
			o |= 1 << i
		}
	}
	c.octet(&o)
	for i, f := range flags {
		*f = o&(1<<i) != 0
	}
	if o>>len(flags) != 0 {
		c.fail("an undefined flag is set")
	}
}

// A Field is one entry of a Table. Tables preserve field order and duplicate names.
type Field struct {
	Name  string
	Value any
}

// A Table is a field table (section 4.2.5.5). Values are of these types:
// string (S), int32 (I), Decimal (D), float64 (d), float32 (f), Timestamp (T),
// Table (F), int64 (l), bool (t), []byte (x), []any (A).
type Table []Field

// A Decimal is Value divided by ten to the power of Scale.
type Decimal struct {
	Scale uint8
	Value uint32
}

// A Timestamp is a Unix time in seconds.
type Timestamp uint64

// Get returns the string field of that name, or "".
func (t Table) Get(name string) string {
	for _, f := range t {
		if s, ok := f.Value.(string); ok && f.Name == name {
			return s
		}
	}
	return ""
}

// memorySize returns the approximate number of bytes that the table occupies in memory.
func (t Table) memorySize() int {
	n := 64 * cap(t) // a generous size for each Field
	for _, f := range t {
		n += len(f.Name) + valueSize(f.Value)
	}
	return n
}

// valueSize returns the approximate number of bytes that a table value occupies in memory. The
// constants stand for the headers of strings, slices and interfaces.
func valueSize(v any) int {
	switch v := v.(type) {
	case string:
		return len(v) + 16
	case []byte:
		return len(v) + 24
	case Table:
		return v.memorySize() + 24
	case []any:
		n := 32*cap(v) + 24
		for _, e := range v {
			n += valueSize(e)
		}
		return n
	}
	return 16
}

// maxDepth limits the nesting of tables.
const maxDepth = 8

func (c *coder) table(t *Table) { c.tableAt(t, maxDepth) }

// tableAt encodes or decodes a table with its length prefix. depth is how many levels of nesting remain.
func (c *coder) tableAt(t *Table, depth int) {
	if c.writing {
		start := c.beginLength()
		c.tableBody(t, depth)
		c.endLength(start)
		return
	}
	c.readDelimited(func(in *coder) { in.tableBody(t, depth) })
}

// beginLength reserves space for a length prefix, which endLength fills in.
func (c *coder) beginLength() int {
	c.b = append(c.b, 0, 0, 0, 0)
	return len(c.b)
}

// endLength fills in the length prefix that precedes start, the position that beginLength returned.
func (c *coder) endLength(start int) {
	if c.err != nil {
		return // the error may have discarded the output, and the prefix with it
	}
	binary.BigEndian.PutUint32(c.b[start-4:], uint32(len(c.b)-start))
}

// readDelimited reads a length prefix, and calls the given function with a coder for exactly that many bytes.
func (c *coder) readDelimited(read func(*coder)) {
	var n uint32
	c.long(&n)
	if uint64(n) > uint64(len(c.b)) {
		c.fail("table extends past the end of the frame")
		return
	}
	in := coder{b: c.readBytes(int(n))}
	read(&in)
	if in.err != nil {
		c.err, c.b = in.err, nil
	}
}

// tableBody encodes or decodes a table without its length prefix, as in an AMQPLAIN response.
func (c *coder) tableBody(t *Table, depth int) {
	if c.writing {
		for _, f := range *t {
			c.shortstr(&f.Name)
			c.value(&f.Value, depth)
		}
		return
	}
	*t = nil
	for len(c.b) > 0 && c.err == nil {
		var f Field
		c.shortstr(&f.Name)
		c.value(&f.Value, depth)
		*t = append(*t, f)
	}
}

// value encodes or decodes a table value with its type tag. depth is how many levels of nesting remain.
func (c *coder) value(v *any, depth int) {
	if depth == 0 {
		c.fail("tables are nested too deeply")
		return
	}
	if c.writing {
		c.writeValue(*v, depth)
		return
	}
	var kind uint8
	c.octet(&kind)
	if c.err != nil {
		return
	}
	*v = c.readValue(kind, depth)
}

// readValue decodes a table value with the given type tag. The comment on the type Table lists the tags.
func (c *coder) readValue(kind uint8, depth int) any {
	switch kind {
	case 'S':
		var s string
		c.longstr(&s)
		return s
	case 'x':
		var s string
		c.longstr(&s)
		return []byte(s)
	case 'I':
		var u uint32
		c.long(&u)
		return int32(u)
	case 'f':
		var u uint32
		c.long(&u)
		return math.Float32frombits(u)
	case 'l':
		var u uint64
		c.longlong(&u)
		return int64(u)
	case 'd':
		var u uint64
		c.longlong(&u)
		return math.Float64frombits(u)
	case 'T':
		var u uint64
		c.longlong(&u)
		return Timestamp(u)
	case 'D':
		var d Decimal
		c.octet(&d.Scale)
		c.long(&d.Value)
		return d
	case 't':
		var on bool
		c.bits(&on)
		return on
	case 'F':
		var t Table
		c.tableAt(&t, depth-1)
		return t
	case 'A':
		a := []any{}
		c.readDelimited(func(in *coder) {
			for len(in.b) > 0 && in.err == nil {
				var v any
				in.value(&v, depth-1)
				a = append(a, v)
			}
		})
		return a
	}
	c.fail("unknown table field type")
	return nil
}

func (c *coder) writeValue(v any, depth int) {
	kind := func(k byte) { c.b = append(c.b, k) }
	switch v := v.(type) {
	case string:
		kind('S')
		c.longstr(&v)
	case []byte:
		kind('x')
		s := string(v)
		c.longstr(&s)
	case int32:
		kind('I')
		c.b = binary.BigEndian.AppendUint32(c.b, uint32(v))
	case float32:
		kind('f')
		c.b = binary.BigEndian.AppendUint32(c.b, math.Float32bits(v))
	case int64:
		kind('l')
		c.b = binary.BigEndian.AppendUint64(c.b, uint64(v))
	case float64:
		kind('d')
		c.b = binary.BigEndian.AppendUint64(c.b, math.Float64bits(v))
	case Timestamp:
		kind('T')
		c.b = binary.BigEndian.AppendUint64(c.b, uint64(v))
	case Decimal:
		kind('D')
		c.octet(&v.Scale)
		c.long(&v.Value)
	case bool:
		kind('t')
		c.bits(&v)
	case Table:
		kind('F')
		c.tableAt(&v, depth-1)
	case []any:
		kind('A')
		start := c.beginLength()
		for _, e := range v {
			c.value(&e, depth-1)
		}
		c.endLength(start)
	default:
		c.err = errorf(InternalError, "unsupported table value type %T", v)
	}
}
