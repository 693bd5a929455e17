package api

import (
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
)

// ParseUUID returns a machine UUID in canonical form (lowercase, with hyphens). It
// rejects the nil and all-ones UUIDs, which indicate unprogrammed firmware.
func ParseUUID(s string) (string, error) {
	t := strings.ToLower(strings.TrimSpace(s))
	if len(t) != 36 || t[8] != '-' || t[13] != '-' || t[18] != '-' || t[23] != '-' {
		return "", fmt.Errorf("%q is not a UUID", truncateInput(s))
	}
	var raw [16]byte
	digits := t[:8] + t[9:13] + t[14:18] + t[19:23] + t[24:]
	if _, err := hex.Decode(raw[:], []byte(digits)); err != nil {
		return "", fmt.Errorf("%q is not a UUID", truncateInput(s))
	}
	same := true
	for _, b := range raw {
		same = same && b == raw[0]
	}
	if same && (raw[0] == 0 || raw[0] == 0xff) {
		return "", fmt.Errorf("UUID %s is the placeholder of unprogrammed firmware", t)
	}
	return t, nil
}

// ErrNotNICAddress is wrapped by ParseMAC's error for a well-formed address that cannot
// belong to a NIC.
var ErrNotNICAddress = errors.New("not a valid NIC address")

// ParseMAC returns a NIC's Ethernet address in canonical form (lowercase, colons, two
// digits per octet). It accepts colons, hyphens, Cisco's dots, no separator, and octets
// without a leading zero. It returns ErrNotNICAddress for the all-zero, broadcast and
// multicast addresses (IEEE 802: the first octet is odd).
func ParseMAC(s string) (string, error) {
	t := strings.ToLower(strings.TrimSpace(s))
	if isCanonicalMAC(t) {
		return validateNICAddress(t)
	}
	var octets []string
	switch {
	case strings.Contains(t, ":"):
		octets = strings.Split(t, ":")
	case strings.Contains(t, "-"):
		octets = strings.Split(t, "-")
	case len(t) == 14 && t[4] == '.' && t[9] == '.':
		t = t[:4] + t[5:9] + t[10:]
		fallthrough
	case len(t) == 12:
		for i := 0; i < 12; i += 2 {
			octets = append(octets, t[i:i+2])
		}
	}
	if len(octets) != 6 {
		return "", fmt.Errorf("%q is not a MAC address", truncateInput(s))
	}
	for i, o := range octets {
		if len(o) == 1 {
			o = "0" + o
		}
		if _, err := hex.DecodeString(o); err != nil || len(o) != 2 {
			return "", fmt.Errorf("%q is not a MAC address", truncateInput(s))
		}
		octets[i] = o
	}
	return validateNICAddress(strings.Join(octets, ":"))
}

// isCanonicalMAC reports whether s is already in canonical form, which is the common
// case.
func isCanonicalMAC(s string) bool {
	for i := range len(s) {
		c := s[i]
		if i%3 == 2 && c != ':' || i%3 != 2 && (c < '0' || c > '9') && (c < 'a' || c > 'f') {
			return false
		}
	}
	return len(s) == len("00:00:00:00:00:00")
}

// validateNICAddress rejects addresses that cannot belong to a NIC.
func validateNICAddress(mac string) (string, error) {
	switch {
	case mac == "00:00:00:00:00:00":
		return "", fmt.Errorf("MAC address %s is all zeros: %w", mac, ErrNotNICAddress)
	case mac == "ff:ff:ff:ff:ff:ff":
		return "", fmt.Errorf("MAC address %s is the broadcast address: %w", mac, ErrNotNICAddress)
	case strings.IndexByte("13579bdf", mac[1]) >= 0:
		return "", fmt.Errorf("MAC address %s is a multicast address (its first octet is odd): %w", mac, ErrNotNICAddress)
	}
	return mac, nil
}

// isAlphanumeric reports whether r is an ASCII letter or digit.
func isAlphanumeric(r rune) bool {
	return r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9'
}

// ValidStamp reports whether s is safe as a name in a boot script: a letter or digit,
// followed by up to 63 letters, digits, dots, hyphens and underscores.
func ValidStamp(s string) bool {
	if len(s) == 0 || len(s) > 64 {
		return false
	}
	for i, r := range s {
		if !isAlphanumeric(r) && (i == 0 || r != '.' && r != '-' && r != '_') {
			return false
		}
	}
	return true
}

// ValidKernelArg reports whether iPXE and Linux both take s as one literal argument. iPXE
// expands ${...}, joins lines at a backslash, and takes a word that is ;, && or ||, or
// that begins with #, as syntax. Linux joins arguments inside quotes. It does not
// allocate.
func ValidKernelArg(s string) bool {
	if len(s) == 0 || len(s) > 256 || strings.IndexByte("#;&|", s[0]) >= 0 || strings.Contains(s, "${") {
		return false
	}
	for i := range len(s) {
		if c := s[i]; c <= ' ' || c > '~' || c == '"' || c == '\'' || c == '\\' {
			return false
		}
	}
	return true
}

// ValidArg reports whether s is safe as any token of a boot script, including a SmartOS
// boot property. It allows 1 to 256 letters, digits and . _ , : = / @ + - %, none of
// which a boot loader expands or splits on. It does not allocate.
func ValidArg(s string) bool {
	if len(s) == 0 || len(s) > 256 {
		return false
	}
	for i := range len(s) {
		c := s[i]
		if !isAlphanumeric(rune(c)) && strings.IndexByte("._,:=/@+-%", c) < 0 {
			return false
		}
	}
	return true
}

// ValidHostname reports whether s is a single RFC 1123 label (section 2.1). Hostnames
// must be safe because they are written to files that are evaluated at boot.
func ValidHostname(s string) bool {
	if len(s) == 0 || len(s) > 63 || s[0] == '-' || s[len(s)-1] == '-' {
		return false
	}
	for _, r := range s {
		if !isAlphanumeric(r) && r != '-' {
			return false
		}
	}
	return true
}

// codeAlphabet is Crockford's base 32, which omits I, L, O and U.
const codeAlphabet = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"

// ApprovalCode encodes the low 30 bits of random as six characters, without a hyphen.
func ApprovalCode(random uint32) string {
	b := make([]byte, 6)
	for i := range b {
		b[i] = codeAlphabet[random&31]
		random >>= 5
	}
	return string(b)
}

// FormatApprovalCode formats a six-character code for display as XXX-XXX.
func FormatApprovalCode(code string) string { return code[:3] + "-" + code[3:] }

// ParseApprovalCode returns the canonical form of an approval code, ignoring case, hyphens and
// spaces. It rejects letters outside the alphabet instead of guessing what was meant.
func ParseApprovalCode(s string) (string, error) {
	t := strings.ToUpper(strings.NewReplacer("-", "", " ", "").Replace(s))
	if len(t) != 6 {
		return "", fmt.Errorf("an approval code has six characters (XXX-XXX)")
	}
	for _, r := range t {
		if !strings.ContainsRune(codeAlphabet, r) {
			return "", fmt.Errorf("an approval code never contains %q", r)
		}
	}
	return t, nil
}

func truncateInput(s string) string {
	if len(s) > 40 {
		return s[:40] + "…"
	}
	return s
}

// SwapUUID returns uuid in the other byte order. SMBIOS stores the first three fields
// little-endian, and not all software converts them. A string of the wrong length is
// returned unchanged.
func SwapUUID(uuid string) string {
	if len(uuid) != 36 {
		return uuid
	}
	b := []byte(uuid)
	for _, f := range [][2]int{{0, 8}, {9, 13}, {14, 18}} {
		for i, j := f[0], f[1]-2; i < j; i, j = i+2, j-2 {
			b[i], b[i+1], b[j], b[j+1] = b[j], b[j+1], b[i], b[i+1]
		}
	}
	return string(b)
}

// SameUUID reports whether two canonical UUIDs are equal in either byte order.
func SameUUID(a, b string) bool { return a == b || a == SwapUUID(b) }

// ShortIDLength is the length of a ShortID. Twelve digits would also be a MAC address.
const ShortIDLength = 10

// ShortID returns the last digits of a UUID, which are random: a version 7 UUID (RFC 9562) begins
// with a time that objects created together share. Other IDs are returned unchanged. It is only for
// the IDs that muster assigns: no part of a machine's own UUID need be random.
func ShortID(id string) string {
	if _, err := ParseUUID(id); err != nil {
		return id
	}
	return id[len(id)-ShortIDLength:]
}

// MatchesID reports whether ref, in lower case, is id, its ShortID, or a prefix of at least MinIDPrefix characters.
func MatchesID(id, ref string) bool {
	return len(ref) >= MinIDPrefix && strings.HasPrefix(id, ref) || len(ref) == ShortIDLength && strings.HasSuffix(id, ref)
}
