package explain

import (
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

func describeBytesSent(s *api.ExplainedStep) string {
	if s.Size == 0 || s.Sent == 0 {
		return ""
	}
	return fmt.Sprintf(", after %d of %d bytes", s.Sent, s.Size)
}

// requestedItem returns what a request asked for: the boot stage for DHCP, and otherwise the file.
func requestedItem(s *api.ExplainedStep) string {
	if s.Via == boot.DHCP.String() {
		return s.Stage
	}
	return s.Request
}

func imageOf(s *api.ExplainedStep) string {
	if s.Image == nil {
		return "unknown"
	}
	return s.Image.Name
}

// machineName returns the name to use for the machine in suggested commands.
func (e *Evidence) machineName() string {
	if api.ValidStamp(e.Machine.Serial) && !e.SerialIsShared {
		return e.Machine.Serial
	}
	return e.Machine.ServerUUID
}

// capitalize makes the first letter of a message upper case, unless the message may begin with a MAC address.
func capitalize(s string) string {
	if s == "" || s[0] < 'a' || s[0] > 'z' {
		return s
	}
	const macLength = len("aa:bb:cc:dd:ee:ff")
	if strings.Contains(s[:min(len(s), macLength)], ":") {
		return s
	}
	return strings.ToUpper(s[:1]) + s[1:]
}
