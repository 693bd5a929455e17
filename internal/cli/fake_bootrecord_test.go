package cli_test

import (
	"context"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
)

func (m *fakeFleet) BootRecords(_ context.Context, f api.BootFilter) (api.Page[api.BootRecord], error) {
	var out []api.BootRecord
	for _, mac := range slices.Sorted(maps.Keys(m.recs)) {
		if r := m.recs[mac]; f.State == "" || r.State == f.State {
			out = append(out, *r)
		}
	}
	return api.Page[api.BootRecord]{Items: out}, m.checkAvailable()
}

func (m *fakeFleet) findBootRecord(mac string) *api.BootRecord {
	if r := m.recs[mac]; r != nil {
		return r
	}
	return &api.BootRecord{MAC: mac, State: api.Discovered, Mode: api.NormalMode, Synthesized: true}
}

func (m *fakeFleet) BootRecord(_ context.Context, mac string) (api.BootRecord, error) {
	return *m.findBootRecord(mac), m.checkAvailable()
}

func (m *fakeFleet) SetBootRecord(_ context.Context, mac string, c api.BootChange) (api.BootRecord, error) {
	r := m.findBootRecord(mac)
	r.Synthesized = false
	if c.Mode != nil {
		r.Mode = *c.Mode
		until := noon.Add(4 * time.Hour)
		if c.RescueFor != nil {
			until = noon.Add(time.Duration(*c.RescueFor) * time.Second)
		}
		r.RescueUntil = &until
	}
	if c.AssignedImage != nil {
		r.AssignedImage = &api.ImageRef{Name: *c.AssignedImage}
	}
	if c.KernelArgs != nil {
		r.KernelArgs = *c.KernelArgs
	}
	if c.Networking != nil {
		r.Networking = c.Networking
	}
	m.recs[mac] = r
	m.appendAudit("set", "boot-record/"+mac)
	return *r, nil
}

func (m *fakeFleet) TransitionBootRecord(ctx context.Context, mac string, e api.Event) (api.BootRecord, error) {
	to := map[api.Event]api.BootState{"enroll": api.Enrolling, "decommission": api.BootDecommissioned, "reactivate": api.Discovered}
	r := m.findBootRecord(mac)
	if e == "reactivate" && r.State != api.BootDecommissioned {
		return *r, conflictError(string(r.State), "decommission set_mode", "boot record %s is not decommissioned", mac)
	}
	if api.IsDryRun(ctx) {
		return *r, api.ErrDryRun
	}
	r.State, r.Synthesized = to[e], false
	m.recs[mac] = r
	m.appendAudit(string(e), "boot-record/"+mac)
	return *r, nil
}

func (m *fakeFleet) BootPolicy(context.Context) (api.BootPolicy, error) {
	return m.policy, m.checkAvailable()
}

func (m *fakeFleet) SetBootPolicy(_ context.Context, p api.BootPolicy) (api.BootPolicy, error) {
	for _, n := range p.Networks {
		if n.End == "" {
			return p, api.Invalid("networks[0].end", "the last address of network %s is missing", n.Name)
		}
	}
	m.policy = p
	m.appendAudit("set", "boot-policy")
	return p, nil
}
