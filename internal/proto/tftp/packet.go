// Package tftp implements TFTP (RFC 1350) and its options (RFC 2347, 2348, 2349, 7440):
// a codec, option negotiation, and state machines for both ends of a transfer.
//
// It does no I/O and reads no clock. The caller passes in packets and timeouts, and
// sends the packets that result.
package tftp

import (
	"cmp"
	"encoding/binary"
	"errors"
	"strconv"
)

// Opcodes (RFC 1350 §5, RFC 2347).
const (
	OpRead  = 1
	OpWrite = 2
	OpData  = 3
	OpAck   = 4
	OpError = 5
	OpOACK  = 6
)

// Error codes (RFC 1350 appendix, RFC 2347).
const (
	CodeUndefined = 0
	CodeNotFound  = 1
	CodeAccess    = 2
	CodeIllegal   = 4
	CodeUnknownID = 5
	CodeBadOption = 8 // EDK2 sends this after an OACK when it only wanted the size
)

// Sizes in a packet, in bytes.
const (
	maxRequest      = 512
	headerSize      = 4 // of a DATA packet
	maxOptionDigits = 10
)

// Errors of the parsers.
var (
	ErrMalformed = errors.New("tftp: malformed packet")
	ErrTooLong   = errors.New("tftp: request longer than 512 bytes")
)

// A Request is a read or write request. An option whose field is zero is absent from the packet.
type Request struct {
	Write   bool
	Name    string
	Mode    string
	BlkSize int
	Window  int
	Timeout int  // seconds
	TSize   bool // the client asks for the file's size
}

// ParseRequest parses an RRQ or WRQ. It ignores unknown options and invalid option
// values, as RFC 2347 requires.
func ParseRequest(b []byte) (Request, error) {
	var r Request
	if len(b) > maxRequest {
		return r, ErrTooLong
	}
	if len(b) < 2 {
		return r, ErrMalformed
	}
	switch binary.BigEndian.Uint16(b) {
	case OpRead:
	case OpWrite:
		r.Write = true
	default:
		return r, ErrMalformed
	}
	name, rest, ok1 := cutString(b[2:])
	mode, rest, ok2 := cutString(rest)
	if !ok1 || !ok2 || len(name) == 0 {
		return r, ErrMalformed
	}
	r.Name, r.Mode = string(name), string(mode)
	for len(rest) > 0 {
		key, more, ok1 := cutString(rest)
		value, more, ok2 := cutString(more)
		if !ok1 || !ok2 {
			return r, ErrMalformed
		}
		r.parseOption(key, value)
		rest = more
	}
	return r, nil
}

// parseOption stores an option whose value is in the range that its RFC allows. If an option is
// repeated, its first valid value counts.
func (r *Request) parseOption(key, value []byte) {
	n, ok := parseNumber(value)
	if !ok {
		return
	}
	switch {
	case equalFold(key, "blksize") && n >= 8 && n <= 65464:
		r.BlkSize = cmp.Or(r.BlkSize, n)
	case equalFold(key, "windowsize") && n >= 1 && n <= 65535:
		r.Window = cmp.Or(r.Window, n)
	case equalFold(key, "timeout") && n >= 1 && n <= 255:
		r.Timeout = cmp.Or(r.Timeout, n)
	case equalFold(key, "tsize"):
		r.TSize = true
	}
}

// AppendRequest appends a request to dst.
func AppendRequest(dst []byte, r Request) []byte {
	op := byte(OpRead)
	if r.Write {
		op = OpWrite
	}
	dst = append(dst, 0, op)
	dst = append(append(dst, r.Name...), 0)
	dst = append(append(dst, r.Mode...), 0)
	if r.TSize {
		dst = appendOption(dst, "tsize", 0)
	}
	return appendOptions(dst, r.BlkSize, r.Window, r.Timeout)
}

// appendOptions appends those of the three options that are not zero.
func appendOptions(dst []byte, blksize, window, timeout int) []byte {
	if blksize > 0 {
		dst = appendOption(dst, "blksize", int64(blksize))
	}
	if window > 0 {
		dst = appendOption(dst, "windowsize", int64(window))
	}
	if timeout > 0 {
		dst = appendOption(dst, "timeout", int64(timeout))
	}
	return dst
}

func appendOption(dst []byte, key string, value int64) []byte {
	dst = append(append(dst, key...), 0)
	return append(strconv.AppendInt(dst, value, 10), 0)
}

// A Packet is any packet other than a request.
type Packet struct {
	Op    uint16
	Block uint16 // DATA, ACK
	Data  []byte // DATA; aliases the datagram
	Code  uint16 // ERROR
	Text  string // ERROR
	// OACK: the granted options. TSize is negative if absent.
	BlkSize, Window int
	TSize           int64
}

// Parse parses a DATA, ACK, ERROR or OACK packet.
func Parse(b []byte) (Packet, error) {
	p := Packet{TSize: -1}
	if len(b) < headerSize {
		return p, ErrMalformed
	}
	p.Op = binary.BigEndian.Uint16(b)
	switch p.Op {
	case OpData:
		p.Block, p.Data = binary.BigEndian.Uint16(b[2:]), b[headerSize:]
	case OpAck:
		p.Block = binary.BigEndian.Uint16(b[2:])
	case OpError:
		p.Code = binary.BigEndian.Uint16(b[2:])
		text, _, ok := cutString(b[headerSize:])
		if !ok {
			text = b[headerSize:] // some clients omit the NUL
		}
		p.Text = string(text)
	case OpOACK:
		return p, p.parseOptions(b[2:])
	default:
		return p, ErrMalformed
	}
	return p, nil
}

// parseOptions parses the options of an OACK. It ignores unknown options and invalid values.
func (p *Packet) parseOptions(rest []byte) error {
	for len(rest) > 0 {
		key, more, ok1 := cutString(rest)
		value, more, ok2 := cutString(more)
		if !ok1 || !ok2 {
			return ErrMalformed
		}
		n, ok := parseNumber(value)
		switch {
		case !ok:
		case equalFold(key, "blksize"):
			p.BlkSize = n
		case equalFold(key, "windowsize"):
			p.Window = n
		case equalFold(key, "tsize"):
			p.TSize = int64(n)
		}
		rest = more
	}
	return nil
}

// AppendData appends a DATA packet to dst.
func AppendData(dst []byte, block uint16, data []byte) []byte {
	dst = append(dst, 0, OpData, byte(block>>8), byte(block))
	return append(dst, data...)
}

// AppendAck appends an ACK packet to dst.
func AppendAck(dst []byte, block uint16) []byte {
	return append(dst, 0, OpAck, byte(block>>8), byte(block))
}

// AppendError appends an ERROR packet to dst.
func AppendError(dst []byte, code uint16, text string) []byte {
	dst = append(dst, 0, OpError, byte(code>>8), byte(code))
	return append(append(dst, text...), 0)
}

// cutString splits a NUL-terminated string off b.
func cutString(b []byte) (s, rest []byte, ok bool) {
	for i, c := range b {
		if c == 0 {
			return b[:i], b[i+1:], true
		}
	}
	return nil, nil, false
}

// parseNumber parses decimal digits without allocating.
func parseNumber(b []byte) (int, bool) {
	if len(b) == 0 || len(b) > maxOptionDigits {
		return 0, false
	}
	n := 0
	for _, c := range b {
		if c < '0' || c > '9' {
			return 0, false
		}
		n = 10*n + int(c-'0')
	}
	return n, true
}

// equalFold compares b with a lower-case ASCII string, ignoring the case of b.
func equalFold(b []byte, lower string) bool {
	if len(b) != len(lower) {
		return false
	}
	for i, c := range b {
		if c >= 'A' && c <= 'Z' {
			c += 'a' - 'A'
		}
		if c != lower[i] {
			return false
		}
	}
	return true
}
