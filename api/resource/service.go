package resource

import (
	"path"
	"slices"
	"strings"
)

// A Service is a systemd unit.
type Service struct {
	Name    string `json:"name"`              // ".service" is appended if there is no suffix
	Enabled *bool  `json:"enabled,omitempty"` // start at boot; default true
	Running *bool  `json:"running,omitempty"` // default true
	// RestartOn lists earlier resources. If any of them changed, a running service is
	// restarted once.
	RestartOn []Ref `json:"restart_on,omitempty"`
	// ReloadOn is like RestartOn, but reloads the service. A restart makes it unnecessary.
	ReloadOn []Ref `json:"reload_on,omitempty"`
}

// unitSuffixes lists the types of systemd unit (systemd.unit(5)).
var unitSuffixes = []string{".service", ".socket", ".timer", ".target", ".mount", ".automount", ".path", ".swap", ".slice", ".scope", ".device"}

// UnitName returns a systemd unit name with ".service" appended unless it ends in a unit
// type. As in systemctl, "php8.2-fpm" is a service. A name with a module variable gets
// its suffix after substitution.
func UnitName(name string) string {
	if name == "" || slices.Contains(unitSuffixes, path.Ext(name)) || strings.Contains(name, "{{") {
		return name
	}
	return name + ".service"
}

// RunsProgram reports whether r refers to a workload other than a unit that stands for storage or
// hardware, such as a mount. These are what stops with a placement.
func (r Ref) RunsProgram() bool {
	passive := []string{".mount", ".automount", ".swap", ".slice", ".device"}
	return r.Kind().IsWorkload() && (r.Kind() != KindService || !slices.Contains(passive, path.Ext(r.Key())))
}

func orTrue(b *bool) bool { return b == nil || *b }
