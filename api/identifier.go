package api

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// ParseUUID returns a machine UUID in canonical form (lowercase, with hyphens). It
// rejects the nil and all-ones UUIDs, which indicate unprogrammed firmware.
func ParseUUID(s string) (string, error) {
	uuid := strings.ToLower(strings.TrimSpace(s))
	if !hasHexLayout(uuid, "xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx") {
		return "", fmt.Errorf("%q is not a UUID", truncateInput(s))
	}
	if uuid == "00000000-0000-0000-0000-000000000000" || uuid == "ffffffff-ffff-ffff-ffff-ffffffffffff" {
		return "", fmt.Errorf("UUID %s is the placeholder of unprogrammed firmware", uuid)
	}
	return uuid, nil
}

// hasHexLayout reports whether s equals layout, in which each x stands for one lowercase hex digit.
func hasHexLayout(s, layout string) bool {
	if len(s) != len(layout) {
		return false
	}
	for i := range len(s) {
		c := s[i]
		if layout[i] != 'x' {
			if c != layout[i] {
				return false
			}
			continue
		}
		isDigit := c >= '0' && c <= '9'
		isHexLetter := c >= 'a' && c <= 'f'
		if !isDigit && !isHexLetter {
			return false
		}
	}
	return true
}

// ErrNotNICAddress is wrapped by ParseMAC's error for a well-formed address that cannot
// belong to a NIC.
var ErrNotNICAddress = errors.New("not a valid NIC address")

// ParseMAC returns a NIC's Ethernet address in canonical form (lowercase, colons, two
// digits per octet). It accepts colons, hyphens, Cisco's dots, no separator, and octets
// without a leading zero. It returns ErrNotNICAddress for the all-zero, broadcast and
// multicast addresses (IEEE 802: the first octet is odd).
func ParseMAC(s string) (string, error) {
	text := strings.ToLower(strings.TrimSpace(s))
	if hasHexLayout(text, "xx:xx:xx:xx:xx:xx") {
		return validateNICAddress(text) // the common case: the address is canonical already
	}
	var octets []string
	switch {
	case strings.Contains(text, ":"):
		octets = strings.Split(text, ":")
	case strings.Contains(text, "-"):
		octets = strings.Split(text, "-")
	case len(text) == 14 && text[4] == '.' && text[9] == '.': // Cisco's form, such as 5254.0012.3456
		text = text[:4] + text[5:9] + text[10:]
		fallthrough
	case len(text) == 12:
		for i := 0; i < 12; i += 2 {
			octets = append(octets, text[i:i+2])
		}
	}
	if len(octets) != 6 {
		return "", fmt.Errorf("%q is not a MAC address", truncateInput(s))
	}
	for i, octet := range octets {
		if len(octet) == 1 {
			octet = "0" + octet
		}
		if !hasHexLayout(octet, "xx") {
			return "", fmt.Errorf("%q is not a MAC address", truncateInput(s))
		}
		octets[i] = octet
	}
	return validateNICAddress(strings.Join(octets, ":"))
}

// validateNICAddress returns mac, which must be canonical, or an error if it cannot belong to a NIC.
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
	isLower := r >= 'a' && r <= 'z'
	isUpper := r >= 'A' && r <= 'Z'
	isDigit := r >= '0' && r <= '9'
	return isLower || isUpper || isDigit
}

// ValidStamp reports whether s is a name that can safely be written into a boot script: a letter or
// digit, followed by up to 63 letters, digits, dots, hyphens and underscores.
func ValidStamp(s string) bool {
	if len(s) == 0 || len(s) > 64 || !isAlphanumeric(rune(s[0])) {
		return false
	}
	for _, r := range s {
		if !isAlphanumeric(r) && !strings.ContainsRune(".-_", r) {
			return false
		}
	}
	return true
}

// ValidKernelArg reports whether iPXE and Linux both take s as one literal argument. iPXE expands
// ${...}, joins lines at a backslash, and takes a word that is ;, && or ||, or that begins with #,
// as syntax. Linux joins arguments inside quotes. The function does not allocate.
func ValidKernelArg(s string) bool {
	if len(s) == 0 || len(s) > 256 {
		return false
	}
	startsWithSyntax := strings.IndexByte("#;&|", s[0]) >= 0
	if startsWithSyntax || strings.Contains(s, "${") {
		return false
	}
	for i := range len(s) {
		c := s[i]
		isVisibleASCII := c > ' ' && c <= '~'
		isQuoteOrEscape := c == '"' || c == '\'' || c == '\\'
		if !isVisibleASCII || isQuoteOrEscape {
			return false
		}
	}
	return true
}

// ValidArg reports whether s is safe as any token of a boot script, including a SmartOS boot
// property. It allows 1 to 256 letters, digits and . _ , : = / @ + - %, none of which a boot loader
// expands or splits on. The function does not allocate.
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
	if len(s) == 0 || len(s) > 63 {
		return false
	}
	if strings.HasPrefix(s, "-") || strings.HasSuffix(s, "-") {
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

// ApprovalCode encodes the low 30 bits of the given random number as the six characters of a code
// with which an operator approves a machine. FormatApprovalCode adds the hyphen for display.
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

// truncateInput shortens invalid input so that an error message can quote it.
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
	for _, field := range [][]byte{b[0:8], b[9:13], b[14:18]} {
		// Reversing the text reverses the bytes, but also the two digits of each byte.
		slices.Reverse(field)
		for i := 0; i < len(field); i += 2 {
			field[i], field[i+1] = field[i+1], field[i]
		}
	}
	return string(b)
}

// SameUUID reports whether two canonical UUIDs are equal in either byte order.
func SameUUID(a, b string) bool { return a == b || a == SwapUUID(b) }

// ShortIDLength is the length of a ShortID. It is less than twelve, because twelve hex digits could
// be mistaken for a MAC address.
const ShortIDLength = 10

// ShortID returns the last ShortIDLength digits of a UUID, or id unchanged if it is no UUID. The
// last digits are used because they are random, whereas a version 7 UUID (RFC 9562) begins with a
// timestamp that objects created together share.
//
// Use ShortID only for the IDs that muster assigns. The UUID in a machine's firmware may have no
// random part.
func ShortID(id string) string {
	if _, err := ParseUUID(id); err != nil {
		return id
	}
	return id[len(id)-ShortIDLength:]
}

// MatchesID reports whether ref selects id: ref is the whole ID, its ShortID, or a prefix of at
// least MinIDPrefix characters. ref must be in lowercase.
func MatchesID(id, ref string) bool {
	if len(ref) >= MinIDPrefix && strings.HasPrefix(id, ref) {
		return true
	}
	return len(ref) == ShortIDLength && strings.HasSuffix(id, ref)
}
