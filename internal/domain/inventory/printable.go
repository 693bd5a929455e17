package inventory

import (
	"bytes"
	"strings"
)

// Printable reduces text from firmware, a device or a disk to one line of printable ASCII. It
// reads up to the first NUL, and at most 256 bytes.
func Printable(b []byte) string {
	b, _, _ = bytes.Cut(b, []byte{0})
	s := strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' {
			return ' '
		}
		return r
	}, string(b[:min(len(b), 256)]))
	return strings.Join(strings.Fields(s), " ")
}
