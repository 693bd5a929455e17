// Package textfile converts text that was written on any operating system to plain UTF-8.
// Windows editors add a byte order mark, and redirection in Windows PowerShell writes UTF-16.
//
// Line endings are kept, because they may be part of a secret, and the parsers of JSON, YAML,
// CSV and PEM accept both kinds. Content that muster only delivers must not pass through here.
package textfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"strings"
	"unicode/utf16"
)

const byteOrderMark = "\ufeff"

// Decode converts UTF-16 to UTF-8 and removes a byte order mark. Other text is not changed.
func Decode(text []byte) []byte {
	if order := utf16Order(text); order != nil {
		units := make([]uint16, len(text)/2)
		for i := range units {
			units[i] = order.Uint16(text[2*i:])
		}
		text = []byte(string(utf16.Decode(units)))
	}
	return bytes.TrimPrefix(text, []byte(byteOrderMark))
}

// utf16Order returns the byte order of UTF-16 text, and nil for other text. Without a byte
// order mark, the text must begin with two ASCII characters.
func utf16Order(text []byte) binary.ByteOrder {
	for _, order := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
		if len(text) >= 2 && order.Uint16(text) == 0xfeff { // the byte order mark
			return order
		}
		isASCII := func(at int) bool {
			unit := order.Uint16(text[at:])
			return 0 < unit && unit < 0x80
		}
		if len(text) >= 4 && isASCII(0) && isASCII(2) {
			return order
		}
	}
	return nil
}

// From applies Decode to the result of a call such as os.ReadFile, and passes its error on.
func From(text []byte, err error) ([]byte, error) { return Decode(text), err }

// Value is like From for a file with a single value, and removes white space around it.
func Value(text []byte, err error) (string, error) {
	return strings.TrimSpace(string(Decode(text))), err
}

// ReadAll reads and decodes r. If r has more than limit bytes, it returns limit+1 of them
// undecoded, so that the caller sees that the limit was exceeded. Decoding could shrink the truncated
// text to below the limit.
func ReadAll(r io.Reader, limit int64) ([]byte, error) {
	text, err := io.ReadAll(io.LimitReader(r, limit+1))
	if int64(len(text)) > limit {
		return text, err
	}
	return Decode(text), err
}

// NewReader returns the decoded text of r. Only UTF-16 is held in memory as a whole.
func NewReader(r io.Reader) (io.Reader, error) {
	start, err := io.ReadAll(io.LimitReader(r, 4))
	if err != nil {
		return nil, err
	}
	if utf16Order(start) == nil {
		return io.MultiReader(bytes.NewReader(Decode(start)), r), nil
	}
	rest, err := io.ReadAll(r)
	return bytes.NewReader(Decode(append(start, rest...))), err
}

// ReadLine returns the next line of r without its ending, or io.EOF if there is none. It does
// not read ahead, so r can be used for further input.
func ReadLine(r io.Reader) (string, error) {
	var raw []byte
	b := make([]byte, 1)
	for len(raw) <= 4096 {
		n, err := r.Read(b)
		raw = append(raw, b[:n]...)
		line, ended := bytes.CutSuffix(Decode(raw), []byte("\n"))
		if ended || err == io.EOF && len(raw) > 0 {
			return strings.TrimSuffix(string(line), "\r"), nil
		}
		if err != nil {
			return "", err
		}
	}
	return "", errors.New("the line is longer than 4096 bytes")
}
