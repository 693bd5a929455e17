package booter

import (
	"net/netip"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// A machine that asks from another network must not be offered an address that cannot work there.
func TestAddressIsOfferedOnlyInItsOwnNetwork(t *testing.T) {
	addr := netip.MustParseAddr
	p := newFakePlane()
	ref := p.addImage("node-1", "kernel", "initrd")
	p.policy.Networks = append(adminNetwork(),
		api.AdminNetwork{Name: "remote", Prefix: "10.99.0.0/24", Giaddrs: []string{"192.0.2.1", "192.0.2.2"}},
		api.AdminNetwork{Name: "local", Prefix: "10.78.0.0/24"})
	p.policy.Networks[0].Giaddrs, p.policy.Networks[0].CircuitID = []string{"192.0.2.2"}, "port7"
	record := enrolledRecord(1, ref)
	p.set(record)
	cfg := loopbackConfig(t, p)
	cfg.Ports = Ports{-1, -1, -1, -1, -1}
	cfg.Address = addr("10.77.0.1")
	cfg.readLinks = oneLink
	b, err := Listen(cfg)
	if err != nil {
		t.Fatal(err)
	}
	start(t, b)
	waitStaged(t, b, ref)
	m, err := dhcp.ParseMAC(record.MAC)
	if err != nil {
		t.Fatal(err)
	}
	for name, tt := range map[string]struct{ relay, circuit, refusedFrom string }{
		"its own relay":             {"10.77.0.254", "", ""},
		"another network's relay":   {"10.99.0.1", "", "remote"},
		"a relay listed by another": {"192.0.2.1", "", "remote"},
		"a relay listed by both":    {"192.0.2.2", "", ""},
		"its own circuit":           {"192.0.2.1", "port7", ""},
		"a relay of no network":     {"192.0.2.3", "", ""},
	} {
		q := (&firmware{mac: m, arch: 7}).message(dhcp.Discover)
		q.GIAddr = addr(tt.relay)
		q.Set(dhcp.OptRelayInfo, append([]byte{dhcp.RelayCircuitID, byte(len(tt.circuit))}, tt.circuit...))
		r := newResponder(b, false)
		reply, _ := r.respond(q.Append(nil), netip.AddrPortFrom(q.GIAddr, dhcp.ServerPort), 0)
		d := r.x.Decision
		if (reply == nil) != (tt.refusedFrom != "") || d.Detail != tt.refusedFrom {
			t.Errorf("%s: %s; want a refusal that names network %q, or an offer if that is empty", name, d.Why(), tt.refusedFrom)
		}
	}

	host := &hostNetwork{addresses: []localAddress{{addr: addr("10.77.0.1"), index: 2}, {addr: addr("10.78.0.1"), index: 3}}}
	for name, tt := range map[string]struct {
		index    int
		renewing bool
		want     string
	}{
		"its own segment":  {2, false, ""},
		"another segment":  {3, false, "local"},
		"a routed renewal": {3, true, ""},
	} {
		r := newResponder(b, false)
		r.x.Packet.GIAddr, r.via.index = netip.IPv4Unspecified(), tt.index
		d := boot.Decision{Address: netip.PrefixFrom(addr(record.Address), 16), Holder: tt.renewing}
		if got := r.otherNetwork(&d, host, boot.NewPolicy(&p.policy)); got != tt.want {
			t.Errorf("%s: the other network is %q, want %q", name, got, tt.want)
		}
	}
}
