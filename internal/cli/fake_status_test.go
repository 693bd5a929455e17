package cli_test

import (
	"context"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/status"
)

// snapshot joins the fake's records by the control plane's rules.
func (m *fakeFleet) snapshot() (*status.Snapshot, status.Records) {
	r := status.Records{Machines: m.machines(), Nodes: m.nodes, Expected: m.expected}
	for _, uuid := range slices.Sorted(maps.Keys(m.regs)) {
		r.Registrations = append(r.Registrations, *m.regs[uuid])
	}
	for _, mac := range slices.Sorted(maps.Keys(m.recs)) {
		r.BootRecords = append(r.BootRecords, *m.recs[mac])
	}
	return status.New(status.Fleet{}, r), r
}

func (m *fakeFleet) FleetStatus(_ context.Context, f api.StatusFilter) (api.FleetStatus, error) {
	s, _ := m.snapshot()
	return s.Status(f), m.checkAvailable()
}

func (m *fakeFleet) MachineViews(_ context.Context, f api.MachineViewFilter) (api.MachineViewPage, error) {
	if err := m.checkAvailable(); err != nil {
		return api.MachineViewPage{}, err
	}
	s, _ := m.snapshot()
	return s.List(f)
}

func (m *fakeFleet) MachineView(_ context.Context, ref string) (api.MachineDetail, error) {
	if err := m.checkAvailable(); err != nil {
		return api.MachineDetail{}, err
	}
	s, records := m.snapshot()
	keys, err := s.Find(ref)
	if err != nil {
		return api.MachineDetail{}, err
	}
	return s.Detail(keys.ID, records)
}
