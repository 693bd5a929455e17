package store

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/setup"
)

// ExcludeForeignNICs drops the NICs of another machine that uses the same UUID. A NIC that was
// seen booting, but that the machine did not report, counts as its own only if the
// firmware sent the machine's serial number too.
func (m *Machine) ExcludeForeignNICs(macs []string) []string {
	foreign := func(b *BootRecord) bool {
		if b.ServerUUID == m.UUID || slices.Contains(m.Registration.MACs, b.MAC) {
			return false
		}
		noted := slices.ContainsFunc(m.Registration.Conflicts, func(c api.Conflict) bool { return c.MAC == b.MAC })
		return noted || m.Registration.Serial != "" && !strings.EqualFold(b.ServiceTag, m.Registration.Serial)
	}
	var others []string
	for _, b := range m.BootRecords {
		if foreign(b) {
			others = append(others, b.MAC)
		}
	}
	m.BootRecords = slices.DeleteFunc(m.BootRecords, foreign)
	return slices.DeleteFunc(slices.Clone(macs), func(mac string) bool { return slices.Contains(others, mac) })
}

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
