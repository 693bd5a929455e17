package inventory

import (
	"bytes"
	"strings"

	"muster.internal/internal/domain/display"
)

// Printable reduces text from firmware, a device or a disk to one line of printable ASCII. It
// reads up to the first NUL, and at most 256 bytes.
func Printable(b []byte) string {
	b, _, _ = bytes.Cut(b, []byte{0})
	return strings.Join(strings.Fields(display.ASCII(b, 256, ' ')), " ")
}
