package explain

import (
	"fmt"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

func sent(s *api.ExplainedStep) string {
	if s.Size == 0 || s.Sent == 0 {
		return ""
	}
	return fmt.Sprintf(", after %d of %d bytes", s.Sent, s.Size)
}

func what(s *api.ExplainedStep) string {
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

// nameOf is what an operator may call a machine by in a command.
func nameOf(r *api.Registration) string {
	if api.ValidStamp(r.Serial) {
		return r.Serial
	}
	return r.ServerUUID
}

func upper(s string) string {
	if s == "" || s[0] < 'a' || s[0] > 'z' || strings.Contains(s[:min(len(s), 17)], ":") {
		return s // a MAC stays as it is
	}
	return strings.ToUpper(s[:1]) + s[1:]
}

// span is a duration as people talk of it.
func span(d time.Duration) string {
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%d s", int(max(0, d).Seconds()))
	case d < time.Hour:
		return fmt.Sprintf("%d min", int(d.Minutes()))
	case d < 48*time.Hour:
		return fmt.Sprintf("%d h", int(d.Hours()))
	}
	return api.Count(int(d.Hours()/24), "day")
}

// TakenBack says what it means that a host has taken a generation back.
func TakenBack(generation int64) string {
	return fmt.Sprintf("generation %d was taken back, since its host did not reach the control plane in time to confirm it: it goes by what stood before; declare it again to try again", generation)
}
