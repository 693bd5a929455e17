package store

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Sysinfo is a machine's sysinfo report, validated and redacted.
type Sysinfo struct {
	Facts    inventory.Facts
	Redacted []byte
}

// ApplySysinfo copies the reported facts into the registration.
func (r *Registration) ApplySysinfo(s Sysinfo) {
	r.Manufacturer, r.Product, r.Serial = s.Facts.Manufacturer, s.Facts.Product, s.Facts.Serial
	r.MACs = append([]string{}, s.Facts.MACs...)
	r.AddMAC(s.Facts.AdminMAC)
	r.SetWarnings(api.SourceSysinfo, inventory.MergeWarnings(r.ReportHostname(s.Facts.Hostname), s.Facts.Warnings))
	// Clear the warnings of a former agent. A machine without a node has no agent to replace them.
	if r.NodeID == "" {
		r.SetWarnings(api.SourceHost, nil)
	}
}

// SetWarnings replaces the warnings from one source, and reports whether they changed.
func (r *Registration) SetWarnings(from api.CollectionSource, list []api.InventoryWarning) (changed bool) {
	var all []api.InventoryWarning
	for _, w := range r.Warnings {
		if w.Source != from {
			all = append(all, w)
		}
	}
	for _, w := range list {
		w.Source = from
		all = append(all, w)
	}
	slices.SortStableFunc(all, func(a, b api.InventoryWarning) int { return cmp.Compare(a.Source, b.Source) })
	changed = !slices.Equal(r.Warnings, all)
	r.Warnings = all
	return changed
}

// InConflict reports whether hardware that presented the UUID of m, and was refused the event e, should
// be recorded as an identity conflict. That is so if m is approved, awaits setup or is being set up, or
// if mismatched hardware identifiers were the only reason for the refusal.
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
