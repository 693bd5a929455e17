package resource

import (
	"path"
	"slices"
	"strings"
)

// KindService is the kind of a Service.
const KindService Kind = "service"

// A Service is a systemd unit.
type Service struct {
	Name    string `json:"name"`              // ".service" is appended if there is no suffix
	Enabled *bool  `json:"enabled,omitempty"` // start at boot; default true
	Running *bool  `json:"running,omitempty"` // default true
	// RestartOn lists resources that are applied before this service. If any of them changed, the
	// service is restarted once, provided that it is running. Its declared unit file and drop-ins
	// count as listed, unless the list is empty rather than omitted.
	RestartOn []Ref `json:"restart_on,omitzero"`
	// ReloadOn is like RestartOn, but reloads the service. If both are due, it is only restarted.
	ReloadOn []Ref `json:"reload_on,omitempty"`
}

func (*Service) traits() traits {
	return traits{
		kind: KindService, class: classWorkload, keyField: "name",
		removal: removals{created: RemovalStop, adopted: RemovalRestore},
	}
}

func (s *Service) key() string                       { return s.Name }
func (*Service) eachSecret(visitFunc)                {}
func (*Service) stores() []Store                     { return nil }
func (s *Service) triggers() (restart, reload []Ref) { return s.RestartOn, s.ReloadOn }

func (s *Service) cloneInto(r *Resource) {
	r.Service = new(*s)
	r.Service.Enabled, r.Service.Running = clonePointer(s.Enabled), clonePointer(s.Running)
	r.Service.RestartOn, r.Service.ReloadOn = slices.Clone(s.RestartOn), slices.Clone(s.ReloadOn)
}

func (s *Service) eachText(visit visitFunc) {
	visit("name", &s.Name)
	visitEach(visit, "restart_on", s.RestartOn)
	visitEach(visit, "reload_on", s.ReloadOn)
}

// validate checks the unit's name. It modifies s: a name without a unit suffix gets ".service".
func (s *Service) validate(_ scope, report reportFunc) {
	s.Name = UnitName(s.Name)
	checkName(s.Name, unitName, "name", "a unit", report)
}

func (s *Service) desiredState(map[string]string) (State, error) {
	return State{FieldEnabled: YesNo(orTrue(s.Enabled)), FieldRunning: YesNo(orTrue(s.Running))}, nil
}

// unitSuffixes lists the types of systemd unit (systemd.unit(5)).
var unitSuffixes = []string{".service", ".socket", ".timer", ".target", ".mount", ".automount", ".path", ".swap", ".slice", ".scope", ".device"}

// UnitName returns a systemd unit name with ".service" appended unless it ends in a unit
// type. As in systemctl, "php8.2-fpm" is a service. A name that contains a template variable is
// returned unchanged, because its ending is not known until the variable is substituted.
func UnitName(name string) string {
	if name == "" || slices.Contains(unitSuffixes, path.Ext(name)) || strings.Contains(name, "{{") {
		return name
	}
	return name + ".service"
}

// RunsProgram reports whether r refers to a workload that must stop when its placement stops. That is
// every workload except the systemd units that run no program, such as mounts and devices.
func (r Ref) RunsProgram() bool {
	passive := []string{".mount", ".automount", ".swap", ".slice", ".device"}
	return r.Kind().IsWorkload() && (r.Kind() != KindService || !slices.Contains(passive, path.Ext(r.Key())))
}

func orTrue(b *bool) bool { return b == nil || *b }
