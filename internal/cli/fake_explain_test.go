package cli_test

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/proto/dhcp"
)

// ExplainBoot assembles the evidence from the fake fleet, as the control plane does.
func (m *fakeFleet) ExplainBoot(_ context.Context, mac string) (api.BootExplanation, error) {
	if m.followed++; m.followed > 1 && m.idle != nil {
		m.idle()
	}
	e := explain.Evidence{Now: noon, Record: *m.findBootRecord(mac), Policy: m.policy, Booters: m.booters, Head: 7,
		Image: func(digest string) *api.Image {
			if i, err := m.Image(context.Background(), digest); err == nil {
				return &i
			}
			return nil
		}}
	for _, r := range m.regs {
		if slices.Contains(r.MACs, mac) {
			e.Machine = r
		}
	}
	if t, ok := m.traces[mac]; ok {
		e.Traces = []api.BootTrace{t}
	}
	return explain.Boot(e), m.checkAvailable()
}

// retryingTrace returns the trace of a NIC whose firmware keeps sending DISCOVER.
func retryingTrace(mac string) api.BootTrace {
	m, err := dhcp.ParseMAC(mac)
	if err != nil {
		panic(err)
	}
	p := &dhcp.Packet{Op: dhcp.BootRequest, XID: 42}
	p.SetMAC(m)
	p.Set(dhcp.OptMessageType, []byte{byte(dhcp.Discover)})
	p.Set(dhcp.OptClassID, []byte("PXEClient:Arch:00007:UNDI:003000"))
	p.Set(dhcp.OptArch, []byte{0, 7})
	s := api.BootStep{First: noon.Add(-5 * time.Minute), At: noon.Add(-3 * time.Second), Count: 9, Via: "DHCP", Request: "DISCOVER", Source: "0.0.0.0:68",
		Interface: "eth1", Packet: p.Append(nil)}
	d, _ := explain.Site{Now: noon, Policy: api.DefaultBootPolicy()}.Decide(p)
	s.BootVerdict = d.Verdict()
	return api.BootTrace{Booter: "rack1", MAC: mac, At: s.At, Steps: []api.BootStep{s}}
}
