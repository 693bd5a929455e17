package resource

import "strings"

// A Service is a systemd unit.
type Service struct {
	Name    string `json:"name"`              // ".service" is appended if there is no suffix
	Enabled *bool  `json:"enabled,omitempty"` // start at boot; default true
	Running *bool  `json:"running,omitempty"` // default true
	// RestartOn lists earlier resources. If any of them changed, a running service is
	// restarted once.
	RestartOn []Ref `json:"restart_on,omitempty"`
}

// UnitName returns a systemd unit name with ".service" appended if it has no suffix.
func UnitName(name string) string {
	if name == "" || strings.Contains(name, ".") {
		return name
	}
	return name + ".service"
}

func orTrue(b *bool) bool { return b == nil || *b }
