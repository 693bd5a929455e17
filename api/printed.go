package api

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// This file and identity.go have the one parser of each value that people copy from one command to another.

// fingerprintLabel matches what muster and openssl print before a fingerprint.
var fingerprintLabel = regexp.MustCompile(`^sha-?256(:|fingerprint=)`)

// ParseFingerprint returns the SHA-256 fingerprint of a certificate as 64 lowercase hex digits. It accepts what muster,
// openssl and browsers print: a label such as "sha256:", either case, and colons or spaces between the digits.
func ParseFingerprint(s string) (string, error) {
	digits := strings.ToLower(strings.Join(strings.Fields(s), ""))
	digits = strings.ReplaceAll(fingerprintLabel.ReplaceAllString(digits, ""), ":", "")
	if sum, _ := hex.DecodeString(digits); len(sum) != sha256.Size || len(digits) != 2*sha256.Size {
		return "", fmt.Errorf("%.120q is not a SHA-256 fingerprint of 64 hex digits", s)
	}
	return digits, nil
}

// DigestDigits returns the lowercase hex digits of a SHA-256 digest that is given in full or abbreviated,
// with or without "sha256:". It returns "" if s has fewer than least digits, or is no digest.
func DigestDigits(s string, least int) string {
	digits := strings.TrimPrefix(strings.ToLower(strings.TrimSpace(s)), "sha256:")
	if len(digits) < least || len(digits) > 2*sha256.Size || strings.Trim(digits, "0123456789abcdef") != "" {
		return ""
	}
	return digits
}

// wholeUnits matches a duration in the units that muster prints and time.ParseDuration lacks.
var wholeUnits = regexp.MustCompile(`^(\d+) ?(s|min|h|d|days?)$`)

var unitLengths = map[string]time.Duration{
	"s": time.Second, "min": time.Minute, "h": time.Hour, "d": 24 * time.Hour, "day": 24 * time.Hour, "days": 24 * time.Hour,
}

// ParseDuration parses a duration in a flag or form. Beyond what time.ParseDuration accepts, it
// takes the forms in which muster prints durations, such as "90d", "30 min" and "3 days".
func ParseDuration(s string) (time.Duration, error) {
	parts := wholeUnits.FindStringSubmatch(strings.TrimSpace(s))
	if parts == nil {
		d, err := time.ParseDuration(strings.TrimSpace(s))
		if err != nil {
			return 0, fmt.Errorf("%.40q is not a duration such as 30m, 12h or 90d", s)
		}
		return d, nil
	}
	unit := unitLengths[parts[2]]
	n, _ := strconv.ParseInt(parts[1], 10, 64) // if it is too large, it is the largest int64
	if most := int64(math.MaxInt64 / unit); n > most {
		return 0, fmt.Errorf("%.40q exceeds the maximum of %d%s", s, most, parts[2])
	}
	return time.Duration(n) * unit, nil
}
