package inventory

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
)

// derivePrefix starts the hashed text, so that no other use of SHA-256 on the same
// values produces the same UUID.
const derivePrefix = "muster machine uuid 1\n"

// Derive returns a UUID for a machine whose firmware has no unique one. It is a version
// 8 UUID (RFC 9562, section 5.8) made from the first 16 bytes of the SHA-256 of a fixed
// prefix, the lowercase serial number and the canonical permanent MAC address, each
// followed by a newline.
//
// Pass "" for a value that is not unique to the machine, such as a placeholder or a
// shared USB adapter. If both are empty, ok is false. The result for given inputs must
// never change.
func Derive(serial, mac string) (uuid string, ok bool) {
	serial = strings.ToLower(strings.Join(strings.Fields(serial), " "))
	if serial == "" && mac == "" {
		return "", false
	}
	sum := sha256.Sum256([]byte(derivePrefix + serial + "\n" + mac + "\n"))
	b := sum[:16]
	b[6] = b[6]&0x0f | 0x80 // the top four bits hold the version, 8
	b[8] = b[8]&0x3f | 0x80 // the top two bits hold the variant, 0b10
	h := hex.EncodeToString(b)
	return h[:8] + "-" + h[8:12] + "-" + h[12:16] + "-" + h[16:20] + "-" + h[20:], true
}

// DeriveUUID is like Derive, but ignores a serial number or MAC address that is shared
// by many machines.
func (s *Shared) DeriveUUID(serial, mac string) (uuid string, ok bool) {
	if _, isShared := s.MAC(mac); isShared {
		mac = ""
	}
	return Derive(s.Serial(serial), mac)
}
