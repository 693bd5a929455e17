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

// DistinctHostname returns an RFC 1123 label for a machine whose hostname is taken: that name
// followed by the serial number, which is printed on the machine, or else by the end of its
// UUID. Each attempt, counted from 0, returns another label.
func DistinctHostname(taken, serial, uuid string, attempt int) string {
	suffix := strings.ToLower(serial)
	if len(suffix) > 20 || !api.ValidHostname(suffix) {
		suffix = uuid[max(len(uuid)-6, 0):]
	}
	if attempt > 0 {
		suffix += "-" + strconv.Itoa(attempt+1)
	}
	label, _, _ := strings.Cut(Hostname(taken), ".")
	label = fmt.Sprintf("%.*s", 62-len(suffix), strings.ReplaceAll(label, "_", "-"))
	return strings.TrimLeft(label+"-"+suffix, "-")
}
