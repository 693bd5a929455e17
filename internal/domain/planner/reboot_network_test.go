package planner_test

import (
	"strings"
	"testing"

	"muster.internal/api"
)

func interfacesBefore() []api.NetworkInterface {
	return []api.NetworkInterface{
		{Name: "br0", Addresses: []string{"10.1.0.2/24", "10.1.0.3/24"}},
		{Name: "eth0", PortOf: "br0"},
		{Name: "eth1", Leases: []string{"10.2.0.0/24"}},
		{Name: "eth2", Addresses: []string{"192.0.2.1/24"}},
	}
}

func TestTurnComparesInterfaces(t *testing.T) {
	type interfaces = []api.NetworkInterface
	for _, c := range []struct {
		name   string
		change func(now interfaces)
		onPeer interfaces
		want   string // the problem, or "" if the node passes
	}{
		{"unchanged", func(interfaces) {}, nil, ""},
		{"lost port", func(now interfaces) { now[1].PortOf = "" }, nil, "the port eth0 of br0 is gone"},
		{"renamed port", func(now interfaces) { now[1].Name = "ens3" }, nil, ""},
		{"lost second address", func(now interfaces) { now[0].Addresses = now[0].Addresses[:1] }, nil, "br0 has lost the address 10.1.0.3/24"},
		{"another address in the subnet", func(now interfaces) { now[0].Addresses[0] = "10.1.0.9/24" }, nil, ""},
		{"lost lease", func(now interfaces) { now[2].Leases = nil }, interfacesBefore()[2:3], "eth1 has lost its lease in 10.2.0.0/24"},
		{"lost only address", func(now interfaces) { now[3].Addresses = nil }, nil, "eth2 has lost the address 192.0.2.1/24"},
		{"moved only address", func(now interfaces) { now[3].Addresses = nil }, interfacesBefore()[3:], ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			u := newReturnedCanary(t, func(s *api.Services) {
				s.Interfaces = interfacesBefore()
				c.change(s.Interfaces)
			})
			u.node("n1").Boot.Services.Before.Interfaces = interfacesBefore()
			u.node("n2").Boot.Services.Interfaces = c.onPeer
			if c.want != "" {
				u.expect(api.RolloutHalted, "failed pending")
				if reason := u.rollout().Reason; !strings.Contains(reason, c.want) {
					t.Errorf("the rollout halted with %q, want %q", reason, c.want)
				}
				u.acceptDifference()
			}
			u.expect(api.RolloutProgressing, "done rebooting")
		})
	}
}

func TestTurnToAnAgentThatReportsNoInterfaces(t *testing.T) {
	u := newReturnedCanary(t, func(*api.Services) {})
	u.node("n1").Boot.Services.Before.Interfaces = interfacesBefore()
	u.expect(api.RolloutProgressing, "done rebooting")
}

// Version 0.1.0 reports each network as a running unit.
func TestTurnFromAnAgentThatReportsNetworksAsUnits(t *testing.T) {
	u := newReturnedCanary(t, func(s *api.Services) { s.Interfaces = interfacesBefore() })
	before := u.node("n1").Boot.Services.Before
	before.Running = append(before.Running, api.RunningService{Name: "attached-network@10.1.0.0/24"})
	before.Installed = append(before.Installed, "attached-network@.service")
	u.expect(api.RolloutProgressing, "done rebooting")
}
