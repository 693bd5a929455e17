package inventory

import (
	"fmt"
	"strconv"
	"strings"

	"muster.internal/api"
)

// Hostname normalizes a hostname for comparison. Hostnames are case-insensitive (RFC
// 4343).
func Hostname(name string) string { return strings.ToLower(strings.TrimSpace(name)) }

// DistinctHostname returns a hostname (an RFC 1123 label) for a machine whose wanted name is already in
// use. The result is the name in use followed by the serial number, which an operator can read on the
// machine's case. If the serial number does not fit in a hostname, the last six characters of the UUID are
// used instead. Each value of attempt, counted from 0, gives a different name.
func DistinctHostname(taken, serial, uuid string, attempt int) string {
	suffix := strings.ToLower(serial)
	if !fitsHostname(serial) {
		suffix = uuid[max(len(uuid)-6, 0):]
	}
	if attempt > 0 {
		suffix += "-" + strconv.Itoa(attempt+1)
	}
	label, _, _ := strings.Cut(Hostname(taken), ".")
	const maxLabelLength = 63
	// Shorten the name so that the suffix still fits in one DNS label.
	label = fmt.Sprintf("%.*s", maxLabelLength-len("-"+suffix), strings.ReplaceAll(label, "_", "-"))
	return strings.TrimLeft(label+"-"+suffix, "-")
}

// DefaultHostname returns the hostname for a machine that was given none: its serial number in lower case
// or, if that is no usable hostname, a name such as node-77000a. Each attempt, counted from 0, returns a
// different name.
func DefaultHostname(serial, uuid string, attempt int) string {
	// A name of only digits is not usable, because resolvers treat it as an IP address.
	if !fitsHostname(serial) || strings.Trim(serial, "0123456789") == "" {
		return DistinctHostname("node", serial, uuid, attempt)
	}
	return DistinctHostname("", serial, uuid, attempt) // with an empty name, only the serial number remains
}

func fitsHostname(serial string) bool { return len(serial) <= 20 && api.ValidHostname(serial) }
