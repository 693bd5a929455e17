package store

import (
	"strings"

	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/setup"
)

// OutputTail returns at most the last n bytes of a setup script's output, redacted and
// without the lines that carry the secret proof of success.
func OutputTail(log string, n int) string {
	var lines []string
	for _, l := range strings.Split(strings.ToValidUTF8(log, "\ufffd"), "\n") {
		if _, _, ok := setup.ParseSentinel(l); !ok {
			lines = append(lines, l)
		}
	}
	log = strings.Join(lines, "\n")
	if len(log) > n {
		log = strings.ToValidUTF8(log[len(log)-n:], "")
	}
	return strings.ReplaceAll(inventory.RedactLine(log), "\x00", "\ufffd")
}
