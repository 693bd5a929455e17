// Package enrolltoken encodes and decodes enrollment tokens. A token is a single string
// that gives a new machine the control plane's address, the fingerprint of its CA, and
// a secret that is valid for one machine. A booter's token has the same form.
//
// The package does no I/O, and its errors must never include any part of a token.
package enrolltoken

import (
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"net/url"
	"slices"
	"strings"
	"unicode"

	"muster.internal/api"
)

// Prefix identifies a token and its format version, for people and for secret scanners.
const Prefix = "musen1_"

const (
	idLen          = 12
	secretLen      = 32
	fingerprintLen = 32
	sumLen         = 4
	maxURL         = 255 // the length is encoded in one byte
)

// A Token is a decoded enrollment token.
//
// The encoding is Prefix followed by unpadded base64url (RFC 4648 section 5) of: the
// secret, the fingerprint, the ID, one byte for the length of the address, the address
// without "https://", and the CRC-32 (IEEE, big-endian) of Prefix and the preceding
// fields. It contains only letters, digits, hyphens and underscores, so it needs no
// shell quoting. Several addresses are separated by commas.
type Token struct {
	URL string // control plane address, https://HOST:PORT
	// OtherURLs are the addresses of further replicas. Encode omits those that do not fit.
	OtherURLs   []string
	Fingerprint []byte // SHA-256 of the control plane's CA certificate (DER)
	ID          string // 12 letters and digits
	Secret      []byte // 32 bytes
}

// Encode validates the token and returns its string form.
func (t Token) Encode() (string, error) {
	host, err := t.validatedHost()
	if err != nil {
		return "", err
	}
	for _, address := range t.OtherURLs {
		other, ok := hostOf(address)
		if !ok {
			return "", errAddress
		}
		if len(host)+1+len(other) <= maxURL {
			host += "," + other
		}
	}
	b := slices.Concat(t.Secret, t.Fingerprint)
	b = append(b, t.ID...)
	b = append(append(b, byte(len(host))), host...)
	b = binary.BigEndian.AppendUint32(b, checksum(b))
	return Prefix + base64.RawURLEncoding.EncodeToString(b), nil
}

// checksum returns the CRC-32 of Prefix followed by body.
func checksum(body []byte) uint32 {
	return crc32.Update(crc32.ChecksumIEEE([]byte(Prefix)), crc32.IEEETable, body)
}

// Addresses returns URL and OtherURLs, separated by commas.
func (t Token) Addresses() string { return strings.Join(append([]string{t.URL}, t.OtherURLs...), ",") }

// APIKey returns the token's ID and secret as an API key, with which a new booter redeems its token.
func (t Token) APIKey() string {
	return api.KeyPrefix + t.ID + "_" + base64.RawURLEncoding.EncodeToString(t.Secret)
}

// hostOf returns HOST:PORT of an address of the form https://HOST:PORT. ok is false for any other
// form, and for an address that cannot be encoded in a token.
func hostOf(address string) (host string, ok bool) {
	host, isHTTPS := strings.CutPrefix(address, "https://")
	if !isHTTPS || len(host) > maxURL || strings.Contains(host, ",") {
		return "", false
	}
	u, err := url.Parse(address)
	if err != nil {
		return "", false
	}
	return host, u.Host == host && u.Hostname() != ""
}

// validatedHost validates all fields and returns the address without its scheme.
func (t Token) validatedHost() (string, error) {
	host, ok := hostOf(t.URL)
	switch {
	case !ok:
		return "", errAddress
	case len(t.Fingerprint) != fingerprintLen:
		return "", errors.New("the fingerprint must be a 32-byte SHA-256 hash")
	case len(t.ID) != idLen || strings.Trim(t.ID, "abcdefghijklmnopqrstuvwxyz234567") != "":
		return "", errors.New("the enrollment token ID must be 12 letters and digits")
	case len(t.Secret) != secretLen:
		return "", errors.New("the enrollment token secret must be 32 bytes")
	}
	return host, nil
}

var (
	errAddress  = errors.New("the control plane address must be https://HOST:PORT, with at most 255 characters")
	errNotToken = errors.New("this is not an enrollment token: a token begins with " + Prefix)
	errEmpty    = errors.New("the enrollment token is empty (did `muster auth token issue` fail?)")
	errDamaged  = errors.New("the enrollment token is truncated or mistyped: copy the whole token again; nothing was sent")
)

// Decode parses a token. It ignores whitespace, which terminals insert when they wrap
// long lines, and rejects a truncated or altered token.
func Decode(s string) (Token, error) {
	s = strings.Map(func(r rune) rune {
		if unicode.IsSpace(r) {
			return -1
		}
		return r
	}, s)
	if s == "" {
		return Token{}, errEmpty
	}
	body, ok := strings.CutPrefix(s, Prefix)
	if !ok {
		if version := formatVersion(s); version != "" {
			return Token{}, fmt.Errorf("the enrollment token has unsupported version %s: install a newer version of this program", version)
		}
		return Token{}, errNotToken
	}

	// These are the offsets of the fields that follow the secret.
	const (
		fingerprintAt = secretLen
		idAt          = fingerprintAt + fingerprintLen
		lengthAt      = idAt + idLen
		hostsAt       = lengthAt + 1
	)
	b, err := base64.RawURLEncoding.Strict().DecodeString(body)
	if err != nil {
		return Token{}, errDamaged
	}
	if len(b) < hostsAt+sumLen {
		return Token{}, errDamaged
	}
	b, check := b[:len(b)-sumLen], b[len(b)-sumLen:]
	if binary.BigEndian.Uint32(check) != checksum(b) || len(b) != hostsAt+int(b[lengthAt]) {
		return Token{}, errDamaged
	}
	t := Token{
		Secret:      slices.Clip(b[:fingerprintAt]),
		Fingerprint: slices.Clip(b[fingerprintAt:idAt]),
		ID:          string(b[idAt:lengthAt]),
	}
	for i, host := range strings.Split(string(b[hostsAt:]), ",") {
		if i == 0 {
			t.URL = "https://" + host
		} else {
			t.OtherURLs = append(t.OtherURLs, "https://"+host)
		}
	}

	// Encoding the token again validates its fields, and shows that s is its only encoding.
	encoded, err := t.Encode()
	if err != nil {
		return Token{}, errDamaged
	}
	if encoded != s {
		return Token{}, errDamaged
	}
	return t, nil
}

// formatVersion returns the one to three digits in a prefix such as "musen2_", or "" if s has no
// such prefix.
func formatVersion(s string) string {
	rest, hasName := strings.CutPrefix(s, "musen")
	version, _, hasEnd := strings.Cut(rest, "_")
	isNumber := len(version) <= 3 && strings.Trim(version, "0123456789") == ""
	if hasName && hasEnd && isNumber {
		return version
	}
	return ""
}
