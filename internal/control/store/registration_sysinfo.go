package store

import (
	"regexp"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Sysinfo is a machine's sysinfo report, validated and redacted.
type Sysinfo struct {
	Facts    inventory.Facts
	Redacted []byte
}

// hostnamePattern matches acceptable reported hostnames. Hostnames are inserted into
// templates, including scripts.
var hostnamePattern = regexp.MustCompile(`^\w[\w.-]*$`)

// ApplySysinfo copies the reported facts into the registration.
func (r *Registration) ApplySysinfo(s Sysinfo) {
	r.Manufacturer, r.Product, r.Serial = s.Facts.Manufacturer, s.Facts.Product, s.Facts.Serial
	if hostnamePattern.MatchString(s.Facts.Hostname) { // a bare machine reports no hostname and keeps its approved one
		r.Hostname = s.Facts.Hostname
	}
	r.MACs = append([]string{}, s.Facts.MACs...)
	r.AddMAC(s.Facts.AdminMAC)
}

// InConflict reports whether a rejected machine should be recorded as an identity
// conflict: either only its hardware identifiers block it, or it uses the UUID of a
// live machine.
func (m *Machine) InConflict(e api.Event, f lifecycle.Facts) bool {
	live := m.StoredState == api.Approved || m.StoredState == api.SettingUp || m.StoredState == api.AwaitingSetup
	return live || m.BlockedOnlyByEvidence(e, f)
}

// BlockedOnlyByEvidence reports whether the event would be allowed if the machine's
// hardware identifiers matched the registered ones.
func (m *Machine) BlockedOnlyByEvidence(e api.Event, f lifecycle.Facts) bool {
	f.SameMachine = true
	_, _, err := m.Transition(e, f)
	return err == nil
}
