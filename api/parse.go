package api

import (
	"crypto/sha256"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// People copy some values from the output of one command into another, such as fingerprints,
// digests and durations. Each such value has a single parser, in this file or in identifier.go.

// fingerprintLabel matches what muster and openssl print before a fingerprint.
var fingerprintLabel = regexp.MustCompile(`^sha-?256(:|fingerprint=)`)

// ParseFingerprint returns the SHA-256 fingerprint of a certificate as 64 lowercase hex digits. It accepts what muster,
// openssl and browsers print: a label such as "sha256:", either case, and colons or spaces between the digits.
func ParseFingerprint(s string) (string, error) {
	digits := strings.ToLower(strings.Join(strings.Fields(s), ""))
	digits = strings.ReplaceAll(fingerprintLabel.ReplaceAllString(digits, ""), ":", "")
	if len(digits) != 2*sha256.Size || strings.Trim(digits, "0123456789abcdef") != "" {
		return "", fmt.Errorf("%.120q is not a SHA-256 fingerprint of 64 hex digits", s)
	}
	return digits, nil
}

// DigestDigits returns the lowercase hex digits of a SHA-256 digest that is given in full or
// abbreviated, with or without "sha256:". It returns "" if s has fewer than minDigits digits, or is
// not a digest.
func DigestDigits(s string, minDigits int) string {
	digits := strings.TrimPrefix(strings.ToLower(strings.TrimSpace(s)), "sha256:")
	if len(digits) < minDigits || len(digits) > 2*sha256.Size || strings.Trim(digits, "0123456789abcdef") != "" {
		return ""
	}
	return digits
}

// wholeUnits matches a duration as muster prints it: a whole number and one unit.
// time.ParseDuration accepts neither the space nor the units "min", "d" and "days".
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
	number, unitName := parts[1], parts[2]
	unit := unitLengths[unitName]
	// The only possible error is an overflow. ParseInt then returns the largest int64, which
	// exceeds the limit below.
	n, _ := strconv.ParseInt(number, 10, 64)
	if limit := int64(math.MaxInt64 / unit); n > limit {
		return 0, fmt.Errorf("%.40q exceeds the maximum of %d%s", s, limit, unitName)
	}
	return time.Duration(n) * unit, nil
}
